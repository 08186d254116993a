//! The metrics page. It uses HAProxy's metric names so that HAProxy dashboards work.

use crate::catalog::{Catalog, RegistryState};
use crate::metrics::StatusCounters;
use crate::upstream::service::{InstanceStatus, Service, ServiceSnapshot};
use std::sync::Arc;
use std::time::Duration;
use synod_metrics::{Family, Format, MetricsPage, counter, gauge, histogram};
use synod_proxy_balance::Availability;

/// Label that HAProxy dashboards read as the frontend's name.
const FRONTEND_LABEL: &str = "proxy=\"synod\"";

const METRICS: &[Family] = &[
    counter("haproxy_frontend_http_requests_total", "Client requests."),
    counter("haproxy_frontend_http_responses_total", "Responses to clients, by status class."),
    counter("haproxy_frontend_request_errors_total", "Malformed requests."),
    counter("haproxy_frontend_connections_total", "Client connections accepted."),
    gauge("haproxy_frontend_current_sessions", "Open client connections."),
    counter("haproxy_frontend_bytes_in_total", "Bytes received from clients."),
    counter("haproxy_frontend_bytes_out_total", "Bytes sent to clients."),
    counter("synod_proxy_dns_queries_total", "DNS queries answered."),
    counter("synod_proxy_access_log_dropped_total", "Lines of the access log that found no room."),
    gauge(
        "synod_proxy_refusing",
        "Whether the public ports are closed, because the balancer cannot serve.",
    ),
    gauge("synod_proxy_table_age_seconds", "Age of the service table."),
    gauge(
        "synod_proxy_certificate_expiry_timestamp_seconds",
        "Expiry time of a host's ACME certificate, or 0 if it has none yet.",
    ),
    gauge("haproxy_backend_active_servers", "Instances that receive requests."),
    gauge("haproxy_backend_current_sessions", "Requests in flight."),
    gauge("haproxy_backend_current_queue", "Requests queued for an instance."),
    counter("haproxy_backend_http_requests_total", "Requests for the service."),
    counter(
        "haproxy_backend_retry_warnings_total",
        "Requests retried because a pooled connection had closed.",
    ),
    counter(
        "haproxy_backend_redispatch_warnings_total",
        "Requests retried because an instance failed.",
    ),
    counter("synod_proxy_ejections_total", "Instances ejected after consecutive failures."),
    gauge(
        "synod_proxy_panic",
        "Whether panic mode is on: too few instances are healthy, so all instances receive requests.",
    ),
    gauge("haproxy_backend_status", "Whether any instance receives requests."),
    counter("haproxy_backend_http_responses_total", "Responses from the service, by status class."),
    histogram(
        "synod_proxy_request_seconds",
        "Time from the request headers to the response headers.",
    ),
    gauge("haproxy_server_status", "Whether an instance receives requests."),
    gauge("haproxy_server_current_sessions", "Requests in flight."),
    gauge("haproxy_server_weight", "Weight of the instance."),
    counter("haproxy_server_sessions_total", "Requests sent to the instance."),
    counter("haproxy_server_connection_attempts_total", "Connection attempts."),
    counter("haproxy_server_connection_errors_total", "Failed connection attempts."),
    counter("haproxy_server_response_errors_total", "Missing or truncated responses."),
    counter("haproxy_server_http_responses_total", "Responses from the instance, by status class."),
];

/// Returns the table's age, or `None` if there is no table.
fn table_age(registry: &RegistryState) -> Option<Duration> {
    match registry {
        RegistryState::Unknown(_) => None,
        RegistryState::Synced => Some(Duration::ZERO),
        RegistryState::Stale(since, _) => Some(since.elapsed()),
    }
}

/// Returns HAProxy's name for an endpoint state.
fn haproxy_state(availability: Availability) -> &'static str {
    match availability {
        Availability::Up | Availability::Warming(_) => "UP",
        Availability::Out | Availability::Silent | Availability::Ejected(_) => "DOWN",
        Availability::Drained => "DRAIN",
    }
}

/// Returns response counts by status class, with `labels`.
fn classes(labels: &str, responses: &StatusCounters) -> Vec<(String, u64)> {
    let by_class = responses.iter();
    by_class.map(|(class, count)| (format!("{labels},code=\"{class}\""), count)).collect()
}

/// Escapes a label value.
pub(crate) fn escape_label(name: &str) -> String {
    name.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

type Services = Vec<(String, Arc<Service>, ServiceSnapshot)>;

/// Renders all metrics in the Prometheus text format.
pub(crate) fn render(catalog: &Catalog) -> String {
    let mut page = MetricsPage::new(Format::Text);
    page.describe(METRICS);
    write_frontend(&mut page, catalog);
    let with_label = |service: &Arc<Service>| {
        (format!("proxy=\"{}\"", escape_label(&service.name)), service.clone(), service.snapshot())
    };
    let services: Services = catalog.services().values().map(with_label).collect();
    write_backends(&mut page, &services);
    write_servers(&mut page, &services);
    page.into_text()
}

fn write_frontend(page: &mut MetricsPage, catalog: &Catalog) {
    let f = &catalog.frontend;
    page.samples("haproxy_frontend_http_requests_total", [(FRONTEND_LABEL, f.requests.get())]);
    page.samples("haproxy_frontend_http_responses_total", classes(FRONTEND_LABEL, &f.responses));
    page.samples("haproxy_frontend_request_errors_total", [(FRONTEND_LABEL, f.malformed.get())]);
    page.samples("haproxy_frontend_connections_total", [(FRONTEND_LABEL, f.connections.get())]);
    page.samples("haproxy_frontend_current_sessions", [(FRONTEND_LABEL, f.open.get())]);
    page.samples("haproxy_frontend_bytes_in_total", [(FRONTEND_LABEL, f.bytes_in.get())]);
    page.samples("haproxy_frontend_bytes_out_total", [(FRONTEND_LABEL, f.bytes_out.get())]);
    page.scalar("synod_proxy_dns_queries_total", f.dns_queries.get());
    page.scalar("synod_proxy_access_log_dropped_total", catalog.access_log.dropped.get());
    page.scalar("synod_proxy_refusing", u64::from(catalog.closed_reason().is_some()));
    let expiries = catalog.certificates.records().into_iter().map(|(host, record)| {
        (format!("host=\"{}\"", escape_label(&host)), record.not_after.unsigned_abs())
    });
    page.samples("synod_proxy_certificate_expiry_timestamp_seconds", expiries);
    if let Some(age) = table_age(&catalog.state()) {
        page.scalar("synod_proxy_table_age_seconds", age.as_secs_f64());
    }
}

/// Counts the instances that receive requests.
fn count_up(snapshot: &ServiceSnapshot) -> u64 {
    snapshot.endpoints.iter().filter(|s| haproxy_state(s.endpoint.availability) == "UP").count()
        as u64
}

/// Writes the per-service metrics.
fn write_backends(page: &mut MetricsPage, services: &Services) {
    let mut per_service = |name: &str, value: fn(&Service, &ServiceSnapshot) -> u64| {
        page.samples(name, services.iter().map(|(label, s, view)| (label, value(s, view))));
    };
    per_service("haproxy_backend_active_servers", |_, v| count_up(v));
    per_service("haproxy_backend_current_sessions", |_, v| v.open.into());
    per_service("haproxy_backend_current_queue", |s, _| s.counters.waiting.get() as u64);
    per_service("haproxy_backend_http_requests_total", |s, _| s.counters.requests.get());
    per_service("haproxy_backend_retry_warnings_total", |s, _| s.counters.retries.get());
    per_service("haproxy_backend_redispatch_warnings_total", |s, _| s.counters.redispatches.get());
    per_service("synod_proxy_ejections_total", |s, _| s.counters.ejections.get());
    per_service("synod_proxy_panic", |_, v| v.in_panic.into());
    let states = services.iter().flat_map(|(label, _, view)| {
        let state_value = |name| u8::from((count_up(view) > 0) == (name == "UP"));
        ["UP", "DOWN"].map(|name| (format!("{label},state=\"{name}\""), state_value(name)))
    });
    page.samples("haproxy_backend_status", states);
    let responses = services.iter().flat_map(|(label, s, _)| classes(label, &s.counters.responses));
    page.samples("haproxy_backend_http_responses_total", responses);
    let seconds = services.iter().map(|(label, service, _)| (label, &service.latency));
    page.histograms("synod_proxy_request_seconds", seconds);
}

/// Writes the per-instance metrics.
fn write_servers(page: &mut MetricsPage, services: &Services) {
    let instances: Vec<(String, &InstanceStatus)> = services
        .iter()
        .flat_map(|(label, _, view)| view.endpoints.iter().map(move |status| (label, status)))
        .map(|(label, s)| {
            (format!("{label},server=\"{}\"", escape_label(&s.endpoint.member.name)), s)
        })
        .collect();
    let states = instances.iter().flat_map(|(label, status)| {
        let state_value = |name| u8::from(haproxy_state(status.endpoint.availability) == name);
        ["DOWN", "UP", "DRAIN"].map(|name| (format!("{label},state=\"{name}\""), state_value(name)))
    });
    page.samples("haproxy_server_status", states);
    let mut per_instance = |name: &str, value: fn(&InstanceStatus) -> u64| {
        page.samples(name, instances.iter().map(|(label, status)| (label, value(status))));
    };
    per_instance("haproxy_server_current_sessions", |s| s.endpoint.in_flight.into());
    per_instance("haproxy_server_weight", |s| s.endpoint.member.weight.into());
    per_instance("haproxy_server_sessions_total", |s| s.target.counters.requests.get());
    per_instance("haproxy_server_connection_attempts_total", |s| {
        s.target.counters.connections.get()
    });
    per_instance("haproxy_server_connection_errors_total", |s| {
        s.target.counters.connection_errors.get()
    });
    per_instance("haproxy_server_response_errors_total", |s| {
        s.target.counters.response_errors.get()
    });
    let responses =
        instances.iter().flat_map(|(label, s)| classes(label, &s.target.counters.responses));
    page.samples("haproxy_server_http_responses_total", responses);
}
