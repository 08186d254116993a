//! `synod explain request`: shows how the load balancer routed a request, and why.

use super::ConnectArgs;
use super::explain::labelled;
use super::node_http::get_plain;
use super::query::{as_text, items};
use crate::CliResult;
use serde_json::Value;
use synod_cli_base::printable;

/// Fetches and prints the request's trace from the admin address `proxy`.
pub(crate) async fn explain(connect: &ConnectArgs, proxy: &str, id: &str) -> CliResult {
    let is_unreserved = |b: u8| b.is_ascii_alphanumeric() || b"-_.~".contains(&b);
    let id: String = id
        .bytes()
        .map(|b| if is_unreserved(b) { char::from(b).to_string() } else { format!("%{b:02X}") })
        .collect();
    let path = format!("/requests/{id}");
    let (status, text) = connect.in_time(get_plain(proxy, &path)).await.map_err(|e| {
        format!("{proxy}: {e}; pass the status address of a `synod proxy` with --proxy HOST:PORT")
    })?;
    if status != 200 {
        return Err(format!("{proxy}: {}", printable(text.trim_end())));
    }
    let trace: Value = serde_json::from_str(&text).map_err(|_| {
        format!("{proxy} is not the status address of a `synod proxy`; pass the correct address with --proxy")
    })?;
    connect.print_lines(&trace, format_trace(&trace).lines().map(str::to_owned));
    Ok(())
}

/// Formats a trace as text. Hosts, paths and reasons are untrusted, so they are escaped.
fn format_trace(trace: &Value) -> String {
    let text = |object: &Value, name: &str| printable(as_text(&object[name]));
    let ms = |object: &Value, name: &str| object[name].as_f64().unwrap_or_default();
    let mut out = format!(
        "{} {}{}: status {} after {} ms, {:.1} s ago\n",
        text(trace, "method"),
        text(trace, "host"),
        text(trace, "path"),
        trace["status"],
        ms(trace, "took_ms"),
        ms(trace, "ago_ms") / 1e3,
    );
    let mut row = |label: &str, lines: Vec<String>| out += &labelled(label, 10, lines.into_iter());
    let service = text(trace, "service");
    if !service.is_empty() {
        row("service", vec![format!("{service} ({})", text(trace, "route"))]);
    }
    let attempt = |entry: &Value| {
        let outcome = match text(entry, "failure") {
            error if error.is_empty() => format!("responded after {} ms", ms(entry, "ms")),
            error => format!("failed after {} ms: {error}", ms(entry, "ms")),
        };
        format!("{}: {outcome}", text(entry, "instance"))
    };
    row("sent to", items(&trace["attempts"]).iter().map(attempt).collect());
    let refused = text(trace, "refused");
    if !refused.is_empty() {
        row("refused", vec![format!("by the proxy: {refused}")]);
    }
    let state = |entry: &Value| format!("{}: {}", text(entry, "instance"), text(entry, "state"));
    let instances: Vec<String> = items(&trace["instances"]).iter().map(state).collect();
    if !instances.is_empty() {
        let first = format!("current state, with balancing policy {}:", text(trace, "policy"));
        row("instances", [vec![first], instances].concat());
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_trace_is_formatted_as_text() {
        let trace = serde_json::json!({
            "method": "GET", "host": "web", "path": "/\u{1b}[2J", "status": 502, "took_ms": 12.5, "ago_ms": 4_200.0,
            "service": "web", "route": "by its host", "policy": "least", "refused": "service \"web\": a broke off",
            "attempts": [{"instance": "a", "ms": 12.1, "failure": "a broke off"}],
            "instances": [{"instance": "a", "state": "gets requests", "open": 0}],
        });
        let expected = "GET web/\\u{1b}[2J: status 502 after 12.5 ms, 4.2 s ago\n  \
                      service    web (by its host)\n  \
                      sent to    a: failed after 12.1 ms: a broke off\n  \
                      refused    by the proxy: service \"web\": a broke off\n  \
                      instances  current state, with balancing policy least:\n             \
                      a: gets requests\n";
        assert_eq!(format_trace(&trace), expected);
    }
}
