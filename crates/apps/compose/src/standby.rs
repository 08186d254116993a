//! A volume's `x-synod.standby`.

use crate::Findings;
use crate::findings::Section;
use crate::syntax::{boolean, duration_ms};
use synod_jobs_records::volumes::standby::DEFAULT_INTERVAL_MS;

/// Returns the interval of the volume's standby, if it has one, and the loss that its failover accepts.
pub(crate) fn parse(
    extension: &mut Section,
    findings: &mut Findings,
) -> Option<(u64, Option<u64>)> {
    let path = extension.path_of("standby");
    let value = extension.take("standby")?;
    if !value.is_object() {
        let is_on = boolean(&value)
            .map_err(|_| "expected true, false or a mapping such as { interval: 5m }".to_owned());
        return findings.check(&path, is_on)?.then_some((DEFAULT_INTERVAL_MS, None));
    }
    let mut standby = Section::new(path, value, findings);
    let interval_ms = standby.parse("interval", findings, duration_ms);
    let max_loss_ms = parse_failover(&mut standby, findings);
    standby.finish(&[], findings);
    Some((interval_ms.unwrap_or(DEFAULT_INTERVAL_MS), max_loss_ms))
}

fn parse_failover(standby: &mut Section, findings: &mut Findings) -> Option<u64> {
    let path = standby.path_of("failover");
    let value = standby.take("failover").filter(|value| boolean(value) != Ok(false))?;
    if value["max_loss"].is_null() {
        let message = "a failover loses the latest writes, so state how much you accept, as in { max_loss: 2m }";
        findings.refuse(&path, message);
        return None;
    }
    let mut failover = Section::new(path, value, findings);
    let max_loss_ms = failover.parse("max_loss", findings, duration_ms);
    failover.finish(&[], findings);
    max_loss_ms
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn standby_has_an_interval_and_failover_needs_a_loss() {
        for (value, expected) in [
            (json!(true), Some(Some((60_000, None)))),
            (json!(false), Some(None)),
            (json!({ "interval": "5m" }), Some(Some((300_000, None)))),
            (json!("5m"), None),
            (json!({ "failover": { "max_loss": "5m" } }), Some(Some((60_000, Some(300_000))))),
            (json!({ "failover": true }), None),
            (json!({ "failover": {} }), None),
        ] {
            let mut findings = Findings::default();
            let mut extension =
                Section::new("x-synod".into(), json!({ "standby": value }), &mut findings);
            let parsed = parse(&mut extension, &mut findings);
            assert_eq!(findings.refused.is_empty().then_some(parsed), expected, "{value}");
        }
    }
}
