//! Scrape protocol negotiation: builds a job's `Accept` header in order of preference.

use super::field_error::FieldError;
use super::validate::Validated;
use synod_monitor_config::{Global, Scrape};

/// The only protocol that carries native histograms.
const PROTOBUF: &str = "PrometheusProto";
/// Each protocol's configuration name, its media type, and whether it supports UTF-8 names.
const PROTOCOLS: [(&str, &str, bool); 5] = [
    (
        PROTOBUF,
        "application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily;encoding=delimited",
        false,
    ),
    ("OpenMetricsText1.0.0", "application/openmetrics-text;version=1.0.0", true),
    ("OpenMetricsText0.0.1", "application/openmetrics-text;version=0.0.1", false),
    ("PrometheusText1.0.0", "text/plain;version=1.0.0", true),
    ("PrometheusText0.0.4", "text/plain;version=0.0.4", false),
];
/// Escaping schemes for names outside the legacy character set.
const ESCAPING_SCHEMES: [&str; 4] = [ALLOW_UTF8, UNDERSCORES, "dots", "values"];
const ALLOW_UTF8: &str = "allow-utf-8";
const UNDERSCORES: &str = "underscores";

/// Returns the default `Accept` header.
pub(super) fn default_accept() -> String {
    accept_header(PROTOCOLS[1..].iter().map(|(name, ..)| *name), ALLOW_UTF8)
}

/// Returns a job's `Accept` header and whether it includes protobuf.
pub(super) fn job_accept(scrape: &Scrape, global: &Global) -> Validated<(String, bool)> {
    check(scrape.scrape_protocols.as_deref(), "scrape_protocols")?;
    let listed = scrape.scrape_protocols.as_ref().or(global.scrape_protocols.as_ref());
    let mut names: Vec<&str> = listed.into_iter().flatten().map(|name| &**name).collect();
    match scrape.scrape_native_histograms.or(global.scrape_native_histograms) {
        Some(true) if !names.contains(&PROTOBUF) => names.insert(0, PROTOBUF),
        Some(false) => names.retain(|name| *name != PROTOBUF),
        _ => {}
    }
    let protobuf = names.contains(&PROTOBUF);
    if names.iter().all(|name| *name == PROTOBUF) && (listed.is_none() || names.is_empty()) {
        names.extend(PROTOCOLS[1..].iter().map(|(name, ..)| *name));
    }
    Ok((accept_header(names.into_iter(), escaping(scrape, global)?), protobuf))
}

/// Rejects an empty list, unknown protocols and duplicates.
pub(super) fn check(listed: Option<&[String]>, field: &str) -> Validated<()> {
    let Some(listed) = listed else { return Ok(()) };
    if listed.is_empty() {
        return Err(FieldError::new(field, "the list is empty"));
    }
    for (i, name) in listed.iter().enumerate() {
        if !PROTOCOLS.iter().any(|(known, ..)| known == name) {
            let choices = PROTOCOLS.map(|(name, ..)| name).join(", ");
            return Err(FieldError::invalid(field, name, &format!("is not one of {choices}")));
        }
        if listed[..i].contains(name) {
            return Err(FieldError::invalid(field, name, "is listed twice"));
        }
    }
    Ok(())
}

fn accept_header<'a>(names: impl Iterator<Item = &'a str>, escaping: &str) -> String {
    let mut out = String::new();
    let mut weight = PROTOCOLS.len() + 1;
    for (_, media_type, any_name) in names.filter_map(|name| PROTOCOLS.iter().find(|f| f.0 == name))
    {
        let escaping_param =
            if *any_name { format!(";escaping={escaping}") } else { String::new() };
        out += &format!("{media_type}{escaping_param};q=0.{weight},");
        weight -= 1;
    }
    out + &format!("*/*;q=0.{weight}")
}

/// Returns the escaping scheme to request from targets. The `legacy` validation scheme defaults to
/// underscores.
fn escaping<'a>(scrape: &'a Scrape, global: &'a Global) -> Validated<&'a str> {
    let parse_is_legacy = |scheme: &str, field: &str| match scheme {
        "" | "utf8" => Ok(false),
        "legacy" => Ok(true),
        other => Err(FieldError::invalid(field, other, "is neither utf8 nor legacy")),
    };
    let job_scheme = &*scrape.metric_name_validation_scheme;
    let global_scheme = &*global.metric_name_validation_scheme;
    let global_is_legacy = parse_is_legacy(global_scheme, "global.metric_name_validation_scheme")?;
    let job_is_legacy = parse_is_legacy(job_scheme, "metric_name_validation_scheme")?;
    let is_legacy = if job_scheme.is_empty() { global_is_legacy } else { job_is_legacy };
    let default = if is_legacy { UNDERSCORES } else { ALLOW_UTF8 };
    let inherited = if job_scheme.is_empty() { &*global.metric_name_escaping_scheme } else { "" };
    let choice = [&*scrape.metric_name_escaping_scheme, inherited, default];
    let escaping = choice.into_iter().find(|choice| !choice.is_empty()).unwrap_or(default);
    if !ESCAPING_SCHEMES.contains(&escaping) {
        let choices = ESCAPING_SCHEMES.join(", ");
        return Err(FieldError::invalid(
            "metric_name_escaping_scheme",
            escaping,
            &format!("is not one of {choices}"),
        ));
    }
    if escaping == ALLOW_UTF8 && is_legacy {
        let reason =
            "allow-utf-8 cannot be combined with a metric_name_validation_scheme of legacy";
        return Err(FieldError::new("metric_name_escaping_scheme", reason));
    }
    Ok(escaping)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scrape_accept_header_matches_prometheus() {
        const OPEN: &str = "application/openmetrics-text;version=1.0.0;escaping=";
        let resolve_protocols = |per_job: &str, global_yaml: &str| {
            let read = |text: &str| serde_saphyr::from_str(text).unwrap();
            let (scrape, global): (Scrape, Global) =
                (serde_saphyr::from_str(per_job).unwrap(), read(global_yaml));
            job_accept(&scrape, &global)
        };
        let expected_accept = "application/openmetrics-text;version=1.0.0;escaping=allow-utf-8;q=0.6,\
                     application/openmetrics-text;version=0.0.1;q=0.5,\
                     text/plain;version=1.0.0;escaping=allow-utf-8;q=0.4,\
                     text/plain;version=0.0.4;q=0.3,*/*;q=0.2";
        assert_eq!(resolve_protocols("{}", "{}"), Ok((expected_accept.into(), false)));
        assert_eq!(default_accept(), expected_accept);
        let (accept, protobuf) =
            resolve_protocols("{scrape_native_histograms: true}", "{}").unwrap();
        assert!(protobuf && accept.starts_with(PROTOCOLS[0].1) && accept.ends_with("*/*;q=0.1"));
        let single_protocol = "{scrape_protocols: [PrometheusText0.0.4]}";
        assert_eq!(
            resolve_protocols("{}", single_protocol),
            Ok(("text/plain;version=0.0.4;q=0.6,*/*;q=0.5".into(), false))
        );
        let only = "{scrape_protocols: [PrometheusProto]}";
        assert!(resolve_protocols(only, single_protocol).unwrap().1);
        assert_eq!(
            resolve_protocols(only, "{scrape_native_histograms: false}"),
            Ok((expected_accept.into(), false))
        );
        for (per_job, global_yaml, escaping) in [
            ("{metric_name_validation_scheme: legacy}", "{}", "underscores"),
            ("{}", "{metric_name_validation_scheme: legacy}", "underscores"),
            ("{metric_name_escaping_scheme: dots}", "{}", "dots"),
            ("{}", "{metric_name_escaping_scheme: values}", "values"),
            (
                "{metric_name_validation_scheme: utf8}",
                "{metric_name_escaping_scheme: dots}",
                ALLOW_UTF8,
            ),
        ] {
            let (accept, _) = resolve_protocols(per_job, global_yaml).unwrap();
            assert!(
                accept.starts_with(&format!("{OPEN}{escaping};")),
                "{per_job} {global_yaml}: {accept}"
            );
        }
        for (per_job, reason) in [
            ("{scrape_protocols: []}", "is empty"),
            ("{scrape_protocols: [PrometheusText]}", "is not one of PrometheusProto, "),
            ("{scrape_protocols: [PrometheusProto, PrometheusProto]}", "is listed twice"),
            ("{metric_name_validation_scheme: utf}", "neither utf8 nor legacy"),
            ("{metric_name_escaping_scheme: none}", "is not one of allow-utf-8"),
            (
                "{metric_name_validation_scheme: legacy, metric_name_escaping_scheme: allow-utf-8}",
                "cannot be combined with",
            ),
        ] {
            let message = resolve_protocols(per_job, "{}").expect_err(per_job).message;
            assert!(message.contains(reason), "{message}");
        }
    }
}
