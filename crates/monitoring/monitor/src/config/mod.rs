//! Loading and validation of `prometheus.yml`.

mod field_error;
mod http_client;
mod lint;
mod otlp;
mod position;
mod protocols;
mod remote_write;
mod validate;

use crate::relabel::Rule;
use std::fmt::Write;
use std::path::Path;
use std::time::Duration;
use synod_monitor_config::Http;
use synod_promql::{format_duration, quoted};

pub use lint::LintReport;
pub use otlp::{OtlpConfig, OtlpNaming, PromotedAttributes};
pub use validate::parse_size;
pub(crate) use validate::{parse_target_groups, redact_url};

/// Default size limit of a scrape response, in bytes.
const SCRAPE_BYTES_MAX: u64 = 64 << 20;

/// A validated configuration.
#[derive(Clone, Default)]
pub struct Config {
    /// Scrape jobs.
    pub jobs: Vec<Job>,
    /// Glob patterns of rule files, resolved against the configuration's directory.
    pub rule_files: Vec<String>,
    /// Rule evaluation interval.
    pub evaluation_interval: Duration,
    /// Offset into the past at which rules are evaluated.
    pub rule_query_offset: Duration,
    /// Labels added to alerts and to series sent to remote systems, unless already present.
    pub external_labels: Vec<(String, String)>,
    /// Alertmanagers that receive alerts.
    pub alertmanagers: Vec<AlertmanagerConfig>,
    /// Relabelling rules applied to alerts before they are sent.
    pub alert_relabel: Vec<Rule>,
    /// Remote-write receivers.
    pub remote_write: Vec<RemoteWrite>,
    /// Naming of series ingested through OTLP.
    pub otlp: OtlpConfig,
    /// Out-of-order time window, if configured.
    pub out_of_order: Option<Duration>,
    /// Retention time, if configured.
    pub retention: Option<Duration>,
    /// Retention size in bytes, if configured.
    pub retention_bytes: Option<u64>,
    /// Paths of the fields that Synod ignores.
    pub ignored: Vec<String>,
}

/// A scrape job.
#[derive(Clone, PartialEq, Debug)]
pub struct Job {
    /// Value of the `job` label on its targets.
    pub name: String,
    /// Scrape interval.
    pub interval: Duration,
    /// Scrape timeout.
    pub timeout: Duration,
    /// `http` or `https`.
    pub scheme: String,
    /// Metrics path.
    pub path: String,
    /// URL query parameters.
    pub params: Vec<(String, Vec<String>)>,
    /// Whether scraped labels take precedence over target labels.
    pub honor_labels: bool,
    /// Whether scraped timestamps are used.
    pub honor_timestamps: bool,
    /// Whether series with explicit timestamps also get staleness markers
    /// (`track_timestamps_staleness`).
    pub track_staleness: bool,
    /// Format assumed for a missing or unknown content type: `true` for OpenMetrics, `false` for
    /// text.
    pub fallback: Option<bool>,
    /// Value of the `Accept` header.
    pub accept: String,
    /// Whether `accept` includes protobuf, which native histograms require.
    pub protobuf: bool,
    /// Whether to request compressed responses.
    pub compressed: bool,
    /// Whether to keep the classic buckets of native histograms too.
    pub keep_classic: bool,
    /// Relabelling rules for targets.
    pub relabel: Vec<Rule>,
    /// Relabelling rules for samples.
    pub metric_relabel: Vec<Rule>,
    pub limits: ScrapeLimits,
    /// Service discovery sources.
    pub discovery: Vec<Discovery>,
    /// HTTP client settings.
    pub(crate) http: Http,
}

/// Limits of a scrape job. 0 means unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ScrapeLimits {
    /// Bytes per response body.
    pub body: u64,
    /// Samples per scrape.
    pub samples: usize,
    /// Labels per series.
    pub labels: usize,
    /// Bytes per label name.
    pub label_name: usize,
    /// Bytes per label value.
    pub label_value: usize,
    /// Targets per job.
    pub targets: usize,
    /// Buckets per native histogram. The resolution is reduced to fit.
    pub buckets: usize,
    /// Highest native histogram schema. Higher resolutions are reduced.
    pub max_schema: Option<i32>,
}

/// A service discovery source.
#[derive(Clone, PartialEq, Debug)]
pub enum Discovery {
    /// Targets listed in the configuration.
    Static(Vec<TargetGroup>),
    /// YAML or JSON files, polled for changes.
    File {
        /// Glob patterns, with `*` and `?` in the last path component.
        patterns: Vec<String>,
        /// Poll interval.
        interval: Duration,
    },
    /// An HTTP endpoint that returns a JSON list of target groups.
    Http {
        /// Endpoint URL.
        url: String,
        /// Refresh interval.
        interval: Duration,
        /// HTTP client settings.
        #[allow(private_interfaces)]
        http: Box<Http>,
    },
    /// DNS lookups.
    Dns {
        /// Names to resolve.
        names: Vec<String>,
        kind: DnsRecordType,
        /// Target port. 0 for SRV records, which carry their own.
        port: u16,
        /// Refresh interval.
        interval: Duration,
    },
    /// The cluster's service registry.
    Registry {
        /// Service names.
        services: Vec<String>,
        /// Refresh interval.
        interval: Duration,
    },
}

/// DNS record types used for discovery.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DnsRecordType {
    /// IPv4 addresses.
    A,
    /// IPv6 addresses.
    Aaaa,
    /// Mail exchangers.
    Mx,
    /// Name servers.
    Ns,
    /// Host and port of a service.
    Srv,
}

/// A group of targets that share labels.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TargetGroup {
    /// Addresses as `HOST:PORT`.
    pub targets: Vec<String>,
    /// Labels applied to every target.
    pub labels: Vec<(String, String)>,
}

/// A set of Alertmanagers that share client settings.
#[derive(Clone, PartialEq, Debug)]
pub struct AlertmanagerConfig {
    /// Service discovery sources.
    pub discovery: Vec<Discovery>,
    /// `http` or `https`.
    pub scheme: String,
    /// Prefix of the API path.
    pub path_prefix: String,
    /// Request timeout.
    pub timeout: Duration,
    /// Relabelling rules for the discovered addresses.
    pub relabel: Vec<Rule>,
    /// HTTP client settings.
    pub(crate) http: Http,
}

/// A remote-write receiver.
#[derive(Clone, PartialEq)]
pub struct RemoteWrite {
    /// Name used in metrics and logs.
    pub name: String,
    /// Endpoint URL.
    pub url: String,
    /// Request timeout.
    pub timeout: Duration,
    /// Extra request headers.
    pub headers: Vec<(String, String)>,
    /// Relabelling rules for samples.
    pub relabel: Vec<Rule>,
    /// Whether to use remote-write 2.0.
    pub version2: bool,
    /// Whether to send native histograms.
    pub histograms: bool,
    /// Whether to send exemplars.
    pub exemplars: bool,
    /// Queue settings.
    pub queue: QueueConfig,
    /// HTTP client settings.
    pub(crate) http: Http,
}

/// Prints only the name, because the URL and headers may contain secrets.
impl std::fmt::Debug for RemoteWrite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("RemoteWrite").field(&self.name).finish()
    }
}

/// Batching and retry settings of a remote-write queue.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct QueueConfig {
    /// Maximum samples per request.
    pub samples_max: usize,
    /// Minimum and maximum number of concurrent requests. The minimum applies only if there are
    /// enough samples.
    pub shards: (usize, usize),
    /// Maximum wait before a partial batch is sent.
    pub deadline: Duration,
    /// Initial and maximum retry backoff.
    pub backoff: (Duration, Duration),
    /// Whether to retry on HTTP 429.
    pub retry_429: bool,
    /// Maximum age of samples to send. Zero means unlimited.
    pub age_max: Duration,
}

impl Job {
    /// Creates the HTTP client for this job.
    pub fn client(&self) -> Result<crate::Client, String> {
        crate::Client::new(&self.http)
    }

    /// Sets the bearer token file and the client certificate, key and CA files.
    pub fn with_credentials(mut self, token: &Path, [cert, key, authority]: [&Path; 3]) -> Job {
        let text = |path: &Path| path.display().to_string();
        self.http.bearer_token_file = text(token);
        let tls = &mut self.http.tls_config;
        (tls.cert_file, tls.key_file, tls.ca_file) = (text(cert), text(key), text(authority));
        self
    }

    /// Disables verification of the server's certificate.
    pub fn skip_tls_verify(mut self) -> Job {
        self.http.tls_config.insecure_skip_verify = true;
        self
    }

    /// Creates a job with Prometheus's defaults and no targets.
    pub fn new(name: &str, interval: Duration) -> Job {
        Job {
            name: name.to_owned(),
            interval,
            timeout: interval.min(Duration::from_secs(10)),
            scheme: "http".into(),
            path: "/metrics".into(),
            params: Vec::new(),
            honor_labels: false,
            honor_timestamps: true,
            compressed: false,
            track_staleness: false,
            fallback: None,
            accept: protocols::default_accept(),
            protobuf: false,
            keep_classic: false,
            relabel: Vec::new(),
            metric_relabel: Vec::new(),
            limits: ScrapeLimits { body: SCRAPE_BYTES_MAX, ..ScrapeLimits::default() },
            discovery: Vec::new(),
            http: Http { follow_redirects: true, ..Http::default() },
        }
    }
}

/// Returns the directory against which relative paths in the file are resolved.
fn base_dir(path: &Path) -> &Path {
    path.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

impl Config {
    /// Loads and validates a configuration file.
    pub fn load(path: &Path) -> Result<Config, String> {
        let text =
            crate::files::read(path).map_err(|e| format!("reading {}: {e}", path.display()))?;
        let config = Config::parse(&text, base_dir(path));
        config.map_err(|e| format!("{}: {e}", path.display()))
    }

    /// Renders the effective configuration as YAML, without secrets.
    pub(crate) fn to_yaml(&self) -> String {
        let interval = |d: Duration| format_duration(d.as_millis() as i64);
        let mut out = String::from("global:\n");
        // Without a file only the built-in rules exist, and they set their own intervals.
        if !self.evaluation_interval.is_zero() {
            let _ = writeln!(out, "  evaluation_interval: {}", interval(self.evaluation_interval));
        }
        if !self.external_labels.is_empty() {
            out += "  external_labels:\n";
        }
        for (name, value) in &self.external_labels {
            let _ = writeln!(out, "    {}: {}", quoted(name), quoted(value));
        }
        if !self.jobs.is_empty() {
            out += "scrape_configs:\n";
        }
        for job in &self.jobs {
            let _ = writeln!(
                out,
                "- job_name: {}\n  scrape_interval: {}\n  scrape_timeout: {}\n  metrics_path: {}\n  \
                 scheme: {}",
                quoted(&job.name),
                interval(job.interval),
                interval(job.timeout),
                quoted(&job.path),
                job.scheme
            );
        }
        if !self.rule_files.is_empty() {
            out += "rule_files:\n";
        }
        for file in &self.rule_files {
            let _ = writeln!(out, "- {}", quoted(file));
        }
        if !self.remote_write.is_empty() {
            out += "remote_write:\n";
        }
        for remote in &self.remote_write {
            // Rebuild the URL so that embedded credentials are not shown.
            let url: http::Uri = remote.url.parse().unwrap_or_default();
            let scheme = url.scheme_str().unwrap_or("http");
            let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
            let host = url.host().unwrap_or_default();
            let redacted_url = format!("{scheme}://{host}{port}{}", url.path());
            let _ =
                writeln!(out, "- name: {}\n  url: {}", quoted(&remote.name), quoted(&redacted_url));
        }
        out
    }

    /// Parses a configuration, resolving relative paths against `base`.
    pub fn parse(text: &str, base: &Path) -> Result<Config, String> {
        validate::parse_config(text, base)
    }
}

#[cfg(test)]
mod tests;
