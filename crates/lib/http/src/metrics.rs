//! Prometheus metrics for client connections and requests.

use crate::stats::{RequestTotals, ServerStats};
use std::sync::Arc;
use synod_metrics::{Family, MetricsPage, counter, gauge};
use synod_tls::Tls;

/// The metric families.
pub const METRICS: &[Family] = &[
    counter(
        "synod_http_requests_total",
        "Number of HTTP requests other than gRPC, including S3 requests, by API path and status.",
    ),
    counter(
        "synod_http_request_seconds_total",
        "Total time until the response headers of HTTP requests were sent.",
    ),
    counter(
        "synod_resource_requests_total",
        "Number of requests that each service or user made for a key prefix, lock or bucket.",
    ),
    counter(
        "synod_resource_request_seconds_total",
        "Total duration of requests for a key prefix, lock or bucket. For a lock, this is the time spent waiting for it.",
    ),
    gauge("synod_client_connections", "Number of open client connections."),
    gauge(
        "synod_client_connections_max",
        "Maximum number of client connections (max-connections, by default derived from the open file limit).",
    ),
    counter(
        "synod_client_connections_refused_total",
        "Number of connections refused because a connection limit was reached.",
    ),
    gauge(
        "synod_client_address_connections_max",
        "Maximum number of connections from one client address (max-connections-per-address).",
    ),
    counter(
        "synod_client_address_connections_refused_total",
        "Number of connections refused because of the per-address limit.",
    ),
    gauge(
        "synod_certificate_expires_timestamp_seconds",
        "Expiry of the certificate presented to clients or peers, as Unix time.",
    ),
    counter(
        "synod_tls_handshake_failures_total",
        "Number of failed TLS handshakes with clients or peers, by reason.",
    ),
];

impl ServerStats {
    /// Writes all metrics. `peers` is the TLS configuration for other members, if any.
    pub fn write_metrics(&self, page: &mut MetricsPage, peers: Option<&Arc<Tls>>) {
        page.describe(METRICS);
        let totals = self.request_totals();
        let mut write_family = |name: &str, value: fn(&RequestTotals) -> f64| {
            let labels = |api: &str, status: u16| format!("api=\"{api}\",code=\"{status}\"");
            page.samples(
                name,
                totals.iter().map(|((api, status), c)| (labels(api, *status), value(c))),
            );
        };
        write_family("synod_http_requests_total", |totals| totals.requests as f64);
        write_family("synod_http_request_seconds_total", |totals| totals.us as f64 / 1e6);
        self.usage().write_metrics(page);
        page.scalar("synod_client_connections", self.open());
        page.scalar("synod_client_connections_max", self.max_connections());
        page.scalar("synod_client_connections_refused_total", self.rejected());
        page.scalar("synod_client_address_connections_max", self.max_per_address());
        page.scalar("synod_client_address_connections_refused_total", self.rejected_per_address());
        let clients = self.tls().map(|tls| ("shown_to=\"clients\"", tls));
        let configs = || clients.into_iter().chain(peers.map(|tls| ("shown_to=\"peers\"", tls)));
        let expires = configs().map(|(to, tls)| (to, tls.expires()));
        page.samples("synod_certificate_expires_timestamp_seconds", expires);
        let failures = configs().flat_map(|(to, tls)| {
            tls.failures()
                .into_iter()
                .map(move |(reason, n)| (format!("{to},reason=\"{reason}\""), n))
        });
        page.samples("synod_tls_handshake_failures_total", failures);
    }
}
