//! HTTP status pages, health probes and metrics.

use crate::access::{Principal, run_as};
use crate::handler::{ETCD_VERSION, EtcdApi};
use http::{HeaderMap, StatusCode, header};
use std::collections::BTreeSet;
use std::sync::PoisonError;
use std::time::SystemTime;
use synod_consensus::Event;
use synod_http::{MetricSources, Request, is_read_only};
use synod_kv_replica::CellEvent;
use synod_kv_state::{AlarmKind, KeyRange, RangeRequest};
use synod_metrics::Format;

/// A response: status, content type and body.
pub(crate) type HttpPage = (StatusCode, &'static str, String);

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";
/// Text format of Prometheus, version 0.0.4.
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";
const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

const LIVE_CHECKS: [&str; 1] = ["serializable_read"];
const READY_CHECKS: [&str; 4] =
    ["data_corruption", "serializable_read", "linearizable_read", "non_learner"];

impl EtcdApi {
    /// Serves the request if its path is one of these pages.
    pub(crate) async fn serve_page(
        &self,
        request: &Request,
        sources: &MetricSources,
    ) -> Option<HttpPage> {
        let path = request.uri().path();
        let query = request.uri().query().unwrap_or("");
        let is_known_path = matches!(
            path,
            "/version"
                | "/health"
                | "/metrics"
                | "/synod/cell"
                | "/synod/leadership"
                | "/synod/events"
        ) || path == "/livez"
            || path == "/readyz"
            || path.starts_with("/livez/")
            || path.starts_with("/readyz/");
        if !is_known_path {
            return None;
        }
        if !is_read_only(request.method()) {
            return Some((StatusCode::METHOD_NOT_ALLOWED, TEXT, "use GET\n".into()));
        }
        Some(match path {
            "/version" => (StatusCode::OK, JSON, version_json()),
            "/metrics" => self.metrics_page(negotiate_format(request.headers()), sources),
            "/health" => self.health_page(query).await,
            "/synod/cell" => (StatusCode::OK, JSON, format!("{}\n", self.cell_status())),
            "/synod/events" => self.events_page(query_values(query, "id").into_iter().next()),
            "/synod/leadership" => {
                (StatusCode::OK, TEXT, format_events(self.cell_events(is_leadership_event)))
            }
            _ => self.checks_page(path, query).await,
        })
    }

    /// Renders the metrics of this member, its APIs and `sources`.
    fn metrics_page(&self, format: Format, sources: &MetricSources) -> HttpPage {
        let mut page = synod_metrics::MetricsPage::new(format);
        crate::exposition::write_metrics(&mut page, self);
        let sources = sources.read().unwrap_or_else(PoisonError::into_inner);
        sources.iter().for_each(|show| show(&mut page));
        let content_type = if format == Format::Text { PROMETHEUS_TEXT } else { OPENMETRICS };
        (StatusCode::OK, content_type, page.into_text())
    }

    /// Returns the cell's consensus protocol and this member's view of its peers.
    fn cell_status(&self) -> serde_json::Value {
        let published = self.handle().published();
        let connected = self.handle().connected_peers();
        let peers = self.handle().suspicions().into_iter().map(|(id, h)| {
            let name = published.members().get(&id).map_or("", |m| &*m.name);
            serde_json::json!({
                "id": format!("{:x}", id.0), "name": name, "connected": connected.contains(&id),
                "suspected": h.suspected, "silence_ms": h.silence_ms, "usual_ms": h.mean_interval_ms,
                "phi": (h.phi * 10.0).round() / 10.0,
            })
        });
        let peers: Vec<_> = peers.collect();
        serde_json::json!({ "protocol": self.handle().protocol().to_string(), "peers": peers })
    }

    /// Returns the matching cell events that this member saw, with timestamps.
    fn cell_events(&self, include: fn(&CellEvent) -> bool) -> Vec<(SystemTime, String)> {
        let events = self.handle().events();
        let matching = events.iter().filter(|e| include(&e.event));
        matching.map(|e| (e.time, e.event.to_string())).collect()
    }

    /// Lists cell events and slow requests. Given a slow request's ID, lists only that request and
    /// the events during it.
    fn events_page(&self, id: Option<&str>) -> HttpPage {
        let mut slow = self.call_metrics().slow.recent();
        let mut events = self.cell_events(|_| true);
        if let Some(id) = id {
            slow.retain(|r| r.id.id == id);
            if slow.is_empty() {
                let reason = format!("no recent slow request has the id {id}\n");
                return (StatusCode::NOT_FOUND, TEXT, reason);
            }
            let is_during_slow_call = |time: SystemTime| {
                slow.iter().any(|r| time <= r.finished_at && time + r.duration >= r.finished_at)
            };
            events.retain(|(time, _)| is_during_slow_call(*time));
        }
        events.extend(slow.iter().map(|r| (r.finished_at, r.to_string())));
        (StatusCode::OK, TEXT, format_events(events))
    }

    async fn health_page(&self, query: &str) -> HttpPage {
        let serializable = query_values(query, "serializable").contains("true");
        let exclude = query_values(query, "exclude");
        let published = self.handle().published();
        let alarm = published.alarms().iter().map(|(_, kind)| match kind {
            AlarmKind::NoSpace => "NOSPACE",
            AlarmKind::Corrupt => "CORRUPT",
        });
        let alarm = { alarm }.find(|name| !exclude.contains(*name));
        let reason = if let Some(name) = alarm {
            format!("ALARM {name}")
        } else if !serializable && self.handle().leader().is_none() {
            "RAFT NO LEADER".into()
        } else if let Err(e) = self.probe(serializable).await {
            format!("RANGE ERROR:{}", e.message())
        } else {
            String::new()
        };
        let ok = reason.is_empty();
        let status = if ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        (status, JSON, format!("{{\"health\":\"{ok}\",\"reason\":\"{}\"}}", escape(&reason)))
    }

    /// Reads one key, as a client would.
    async fn probe(&self, serializable: bool) -> Result<(), tonic::Status> {
        self.read_barrier(serializable).await?;
        let key = bytes::Bytes::from_static(b"health");
        let range = KeyRange { key, end: bytes::Bytes::new() };
        // Health checks need no permission on the key.
        let read = self.read(RangeRequest { range, ..RangeRequest::default() });
        run_as(Principal::Member, read).await.map(drop)
    }

    async fn run_check(&self, name: &str) -> Result<(), String> {
        let published = self.handle().published();
        match name {
            "serializable_read" => self.probe(true).await.map_err(|e| e.message().to_owned()),
            "linearizable_read" => self.probe(false).await.map_err(|e| e.message().to_owned()),
            "jobs" if self.jobs_ready() == Some(false) => {
                Err("this node does not accept jobs yet".into())
            }
            "non_learner" if self.handle().is_learner() => Err("this member is a learner".into()),
            "data_corruption" if published.alarms().iter().any(|a| a.1 == AlarmKind::Corrupt) => {
                Err("alarm CORRUPT is raised".into())
            }
            _ => Ok(()),
        }
    }

    async fn checks_page(&self, path: &str, query: &str) -> HttpPage {
        let is_livez = path.starts_with("/livez");
        let mut checks = if is_livez { LIVE_CHECKS.to_vec() } else { READY_CHECKS.to_vec() };
        checks.extend((!is_livez && self.jobs_ready().is_some()).then_some("jobs"));
        let check_name = path.splitn(3, '/').nth(2);
        let exclude = query_values(query, "exclude");
        let mut lines = String::new();
        let mut failed = false;
        let mut ran = false;
        for name in &checks {
            if exclude.contains(*name) || check_name.is_some_and(|o| o != *name) {
                continue;
            }
            ran = true;
            match self.run_check(name).await {
                Ok(()) => lines += &format!("[+]{name} ok\n"),
                Err(reason) => {
                    failed = true;
                    lines += &format!("[-]{name} failed: {reason}\n");
                }
            }
        }
        if check_name.is_some() && !ran {
            let names = checks.join(", ");
            return (
                StatusCode::NOT_FOUND,
                TEXT,
                format!("unknown check; available checks: {names}\n"),
            );
        }
        if failed {
            return (StatusCode::SERVICE_UNAVAILABLE, TEXT, lines);
        }
        let verbose = query.split('&').any(|p| p == "verbose" || p.starts_with("verbose="));
        let text = if verbose { format!("{lines}ok\n") } else { "ok\n".into() };
        (StatusCode::OK, TEXT, text)
    }
}

/// Formats events newest first, with their age.
fn format_events(mut events: Vec<(SystemTime, String)>) -> String {
    events.sort_by_key(|(time, _)| *time);
    let line = |(time, text): &(SystemTime, String)| {
        let age = time.elapsed().unwrap_or_default().as_secs_f64();
        format!("{age:.1} s ago: {text}\n")
    };
    events.iter().rev().map(line).collect()
}

/// Negotiates the metrics format from the `Accept` header.
pub(crate) fn negotiate_format(headers: &HeaderMap) -> Format {
    let accept = headers.get_all(header::ACCEPT).iter().filter_map(|v| v.to_str().ok());
    let mut open = 0.0_f32;
    let mut text = 0.0_f32;
    for kind in accept.flat_map(|value| value.split(',')) {
        let mut parts = kind.split(';').map(str::trim);
        let name = parts.next().unwrap_or_default().to_ascii_lowercase();
        let parts: Vec<_> = parts.filter_map(|p| p.split_once('=')).collect();
        let parameter =
            |name: &str| parts.iter().find(|p| p.0 == name).map(|p| p.1.trim_matches('"'));
        let weight = parameter("q").map_or(1.0, |q| q.parse().unwrap_or(0.0));
        match &*name {
            "application/openmetrics-text" if parameter("version").is_none_or(|v| v == "1.0.0") => {
                open = open.max(weight);
            }
            "text/plain" | "text/*" | "*/*" => text = text.max(weight),
            _ => {}
        }
    }
    if open > 0.0 && open >= text { Format::OpenMetrics } else { Format::Text }
}

fn is_leadership_event(event: &CellEvent) -> bool {
    let CellEvent::Consensus(event) = event else { return false };
    matches!(
        event,
        Event::Campaigned { .. }
            | Event::BecameLeader { .. }
            | Event::StoodDown { .. }
            | Event::LeaderLost { .. }
            | Event::TransferStarted { .. }
            | Event::TransferDone { .. }
            | Event::DiskStalled { .. }
    )
}

fn version_json() -> String {
    format!(
        "{{\"etcdserver\":\"{ETCD_VERSION}\",\"etcdcluster\":\"{ETCD_VERSION}\",\"storage\":\"{ETCD_VERSION}\"}}"
    )
}

/// Returns the values of a query parameter.
fn query_values<'a>(query: &'a str, name: &str) -> BTreeSet<&'a str> {
    query
        .split('&')
        .filter_map(|p| p.split_once('='))
        .filter(|p| p.0 == name)
        .map(|p| p.1)
        .collect()
}

fn escape(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', " ")
}

/// Returns the 404 page.
pub(crate) fn not_found(path: &str) -> HttpPage {
    let text = format!(
        "404 page not found: {path}\nAvailable paths: /v3/... and /synod/v1/... (JSON), \
         /version, /health, /livez, /readyz and /metrics; gRPC is on the same port.\n"
    );
    (StatusCode::NOT_FOUND, TEXT, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_format_follows_accept_header() {
        let negotiate = |accept: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::ACCEPT, accept.parse().unwrap());
            negotiate_format(&headers)
        };
        assert_eq!(negotiate_format(&HeaderMap::new()), Format::Text);
        for (accept, format) in [
            ("*/*", Format::Text),
            ("text/html,application/xhtml+xml,*/*;q=0.8", Format::Text),
            ("application/openmetrics-text", Format::OpenMetrics),
            ("application/openmetrics-text; version=0.0.1", Format::Text),
            ("application/openmetrics-text;version=2.0.0,text/plain;q=0.1", Format::Text),
            ("application/openmetrics-text;version=1.0.0;q=0.2,text/plain;q=0.4", Format::Text),
            ("application/openmetrics-text;q=0", Format::Text),
            (
                "application/openmetrics-text;version=1.0.0,application/openmetrics-text;\
                 version=0.0.1;q=0.75,text/plain;version=0.0.4;q=0.5,*/*;q=0.1",
                Format::OpenMetrics,
            ),
        ] {
            assert_eq!(negotiate(accept), format, "{accept}");
        }
    }
}
