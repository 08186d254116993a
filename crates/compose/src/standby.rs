//! A volume's `x-synod.standby`.

use crate::Findings;
use crate::findings::Section;
use crate::syntax::{boolean, duration_ms};
use synod_jobs::model::volumes::standby::DEFAULT_INTERVAL_MS;

/// Returns the interval of the volume's standby, if it has one.
pub(crate) fn parse(extension: &mut Section, findings: &mut Findings) -> Option<u64> {
    let (path, value) = (extension.path_of("standby"), extension.take("standby")?);
    if !value.is_object() {
        let is_on = boolean(&value)
            .map_err(|_| "expected true, false or a mapping such as { interval: 5m }".to_owned());
        return findings.check(&path, is_on)?.then_some(DEFAULT_INTERVAL_MS);
    }
    let mut standby = Section::new(path, value, findings);
    let interval_ms = standby.parse("interval", findings, duration_ms);
    if standby.take("failover").is_some() {
        let message = "automatic failover is not supported: remove this setting. After the loss of a \
                       machine, `synod explain` prints the command that switches to the standby";
        findings.refuse(&standby.path_of("failover"), message);
    }
    standby.finish(&[], findings);
    Some(interval_ms.unwrap_or(DEFAULT_INTERVAL_MS))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn standby_has_an_interval_and_no_failover() {
        for (value, expected) in [
            (json!(true), Some(Some(60_000))),
            (json!(false), Some(None)),
            (json!({ "interval": "5m" }), Some(Some(300_000))),
            (json!("5m"), None),
            (json!({ "failover": { "max_loss": "5m" } }), None),
        ] {
            let mut findings = Findings::default();
            let mut extension =
                Section::new("x-synod".into(), json!({ "standby": value }), &mut findings);
            let interval_ms = parse(&mut extension, &mut findings);
            assert_eq!(findings.refused.is_empty().then_some(interval_ms), expected, "{value}");
        }
    }
}
