//! Recognises the sorts of messages that programs log.

use synod_jobs::logs::ErrorExample;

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
/// How runtimes and HTTP clients say that the other end of a call has failed. The look-ups and
/// connections of a plain process are not recorded, so only its errors show their failures.
const CALL_FAILURES: [&str; 20] = [
    "connection refused",
    "connection reset",
    "connection closed",
    "closed connection",
    "econn",
    "etimedout",
    "timed out",
    "deadline exceeded",
    "unreachable",
    "no route to host",
    "name resolution",
    "service not known",
    "no such host",
    "certificate verify",
    "httperror",
    "http error",
    "urlerror",
    "bad gateway",
    "service unavailable",
    "too many requests",
];
/// Those of them that only an HTTP client reports.
const HTTP_FAILURES: [&str; 3] = ["http", "urlerror", "urlopen"];
/// How databases say that a caller's credentials are wrong.
const BAD_CREDENTIALS: [&str; 4] =
    ["authentication failed", "access denied for", "wrongpass", "noauth"];
/// How servers say that they accept no more connections.
const NO_CONNECTIONS: [&str; 4] =
    ["too many connections", "too many clients", "connection slots", "max number of clients"];

fn says(message: &str, phrases: &[&str]) -> bool {
    let message = message.to_lowercase();
    phrases.iter().any(|phrase| message.contains(phrase))
}

pub(crate) fn is_failed_call(message: &str) -> bool {
    says(message, &CALL_FAILURES)
}

pub(crate) fn is_failed_http_call(message: &str) -> bool {
    is_failed_call(message) && says(message, &HTTP_FAILURES)
}

/// Returns whether an error is about the other end of a call, and not about the program's own code.
pub(crate) fn is_about_peer(message: &str) -> bool {
    is_failed_call(message) || says(message, &BAD_CREDENTIALS) || says(message, &NO_CONNECTIONS)
}

/// Returns whether a logged error only says that a request was refused.
pub(crate) fn is_refusal(message: &str) -> bool {
    REFUSALS.iter().any(|phrases| phrases.iter().all(|phrase| message.contains(phrase)))
}

/// Returns whether a message or a template only reports a request's status, which the harm tells.
pub(crate) fn repeats_status(text: &str) -> bool {
    let words = || text.split([' ', '"']);
    // A whole URL belongs to a call that the service has made, whose status can be a cause.
    let has_request = words().zip(words().skip(1)).any(|(method, path)| {
        matches!(method, "GET" | "HEAD" | "POST" | "PUT" | "PATCH" | "DELETE")
            && path.starts_with(['/', '*'])
    });
    let has_status = words().any(|word| matches!(word, "500" | "502" | "503" | "504"))
        || text.contains("Internal Server Error");
    has_request && has_status || text.contains("Internal Server Error: /")
}

/// Returns whether PostgreSQL logs a login that `pg_isready` makes without `-U` or `-d`. An application
/// whose login fails logs an error of its own, which does not begin like this.
pub(crate) fn is_health_check(message: &str) -> bool {
    let text = message.strip_prefix("FATAL:").unwrap_or_default().trim();
    (text.starts_with("role \"") || text.starts_with("database \""))
        && text.ends_with("\" does not exist")
}

pub(crate) fn is_warning(template: &str) -> bool {
    template.to_lowercase().contains("warn")
        || template.split(' ').any(|word| matches!(word, "W" | "WRN"))
}

/// Returns whether an error shows no harm. It comes with whether a user ignores it.
pub(crate) fn is_muted((is_ignored, error): &(bool, ErrorExample)) -> bool {
    *is_ignored || is_health_check(&error.message) || is_refusal(&error.message)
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
