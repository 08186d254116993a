//! Recognises what scanners and mistaken visitors cause on every public site.

use crate::activity::{Activity, Measure};
use crate::service_signals::{CLIENT_ERROR_SIGNAL, SERVER_ERROR_SIGNAL};
use synod_diagnose_ranker::Signal;

/// How web servers and frameworks log, as an error, a request that they have rightly refused. A message
/// must have all phrases of an entry.
const REFUSALS: [&[&str]; 24] = [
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
    &["AH01797: client denied"],
    &["AH01617: user "],
    &["AH01618: user "],
    &["not found or unable to stat"],
    // One of WordPress's include files was requested directly.
    &["Undefined constant", "ABSPATH"],
    // Rails, Symfony and Laravel, Django, Gitea
    &["ActionController::RoutingError"],
    &["NotFoundHttpException"],
    &["Invalid HTTP_HOST header"],
    &["Failed authentication attempt"],
    &["user's password is invalid"],
];
/// A scanner also finds pages that crash. It gets at least this many 4xx responses in a minute, and this
/// many for each 5xx.
const SCAN_REFUSALS_MIN: f64 = 10.0;
const REFUSALS_PER_FAILURE: f64 = 3.0;

/// Returns whether a logged error only says that a request was refused.
pub(crate) fn is_refusal(message: &str) -> bool {
    REFUSALS.iter().any(|phrases| phrases.iter().all(|phrase| message.contains(phrase)))
}

/// Returns whether a series counts errors that come on top of the successful requests, as a scanner's
/// do, and not in their place.
pub(crate) fn is_scan(
    activity: &Activity,
    signal: &Signal,
    service: &str,
    part: Option<&str>,
) -> bool {
    let may_be_scan = match signal.name {
        CLIENT_ERROR_SIGNAL => true,
        SERVER_ERROR_SIGNAL => {
            let [refused, failed] =
                [Measure::Refusals, Measure::Failures].map(|one| activity.latest(service, one));
            refused >= SCAN_REFUSALS_MIN.max(REFUSALS_PER_FAILURE * failed)
        }
        _ => false,
    };
    // Only a wildcard takes in the paths that a scanner tries.
    let page = part.filter(|_| signal.thresholds.is_by_part);
    may_be_scan
        && page.is_none_or(|page| page.ends_with('*'))
        && !activity.has_fallen(service, Measure::Successes(part.unwrap_or_default().into()))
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

    #[test]
    fn wrong_password_of_a_visitor_is_a_refusal_and_that_of_the_service_is_not() {
        assert!(is_refusal("[E] UserSignIn: user's password is invalid [uid: 1, name: ann]"));
        assert!(!is_refusal(r#"[E] pq: password authentication failed for user "gitea""#));
    }
}
