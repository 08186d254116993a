//! Recognises what scanners and mistaken visitors cause on every public site.

use crate::ranking::Reader;
use crate::service_signals::{REQUESTS, SERVICE};
use synod_diagnose::ServiceVerdict;

/// How web servers and frameworks log, as an error, a request that they have rightly refused. A message
/// must have all phrases of an entry.
const REFUSALS: [&[&str]; 20] = [
    // nginx
    &["open() ", "(2: No such file or directory)", "[error]"],
    &["is not found (2: No such file or directory)"],
    &["directory index of ", " is forbidden"],
    &["access forbidden by rule"],
    &["user \"", "password mismatch"],
    &["user \"", " was not found in "],
    &["client intended to send too large body"],
    &["SSL_do_handshake() failed", "while SSL handshaking, client"],
    &["Primary script unknown"],
    // Apache
    &["AH00126: Invalid URI"],
    &["AH10244: invalid URI path"],
    &["AH00128: File does not exist"],
    &["AH01276: Cannot serve directory"],
    &["AH01630: client denied"],
    &["AH01617: user "],
    &["not found or unable to stat"],
    // Rails, Symfony and Laravel, Django, Gitea
    &["ActionController::RoutingError"],
    &["NotFoundHttpException"],
    &["Invalid HTTP_HOST header"],
    &["Failed authentication attempt"],
];
/// Successful requests continue at this share of their rate. A shift to 4xx that is large enough for an
/// incident leaves less.
const SUCCESS_SHARE: f64 = 0.85;
/// Fewer successful requests a second can pause by chance.
const SUCCESS_RATE_MIN: f64 = 0.1;
/// The ranker notices harm up to this long after it has begun, s.
const LEAD_S: u64 = 40;

/// Returns whether a logged error only says that a request was refused.
pub(crate) fn is_refusal(message: &str) -> bool {
    REFUSALS.iter().any(|phrases| phrases.iter().all(|phrase| message.contains(phrase)))
}

/// Returns whether a verdict's only harm is 4xx responses that came on top of the successful requests,
/// as a scanner's do, and not in their place.
pub(crate) fn is_scan(verdict: &ServiceVerdict, reader: &mut Reader<'_>) -> bool {
    let mut harmed = verdict.suspects.iter().filter(|one| one.impact.is_some()).peekable();
    let offset_s = reader.at_ms.saturating_sub(verdict.since_ms) / 1_000 + LEAD_S;
    harmed.peek().is_some()
        && harmed.all(|one| {
            let subject = format!("the 4xx share of {} ", one.service);
            let is_worse = |line: &String| {
                line.starts_with("the 5xx share") || line.starts_with("the mean latency")
            };
            let successes = |range: &str| {
                let service = synod_promql::quoted(&one.service);
                let counters =
                    format!(r#"{REQUESTS}{{{SERVICE}={service}, code_class=~"2xx|3xx"}}"#);
                format!("sum(rate({counters}{range}))")
            };
            let (now, before) =
                (successes("[30s]"), successes(&format!("[2m] offset {offset_s}s")));
            let fall = format!(
                "({now} or vector(0)) < {SUCCESS_SHARE} * ({before} >= {SUCCESS_RATE_MIN})"
            );
            one.impact.as_ref().is_some_and(|impact| impact.starts_with(&subject))
                && !one.evidence.iter().any(is_worse)
                && reader.query(&fall).is_empty()
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_page_is_a_refusal_and_a_missing_backend_or_setting_is_not() {
        let page = r#"[error] 29#29: *7 open() "/srv/.env" failed (2: No such file or directory), client: 10.0.0.1, server: _, request: "GET /.env HTTP/1.1""#;
        let socket = r#"[crit] 29#29: *7 connect() to unix:/run/php.sock failed (2: No such file or directory) while connecting to upstream, request: "GET / HTTP/1.1""#;
        let setting =
            r#"[emerg] 1#1: open() "/etc/nginx/mime.types" failed (2: No such file or directory)"#;
        assert_eq!([page, socket, setting].map(is_refusal), [true, false, false]);
    }
}
