//! Validates the parsed YAML and converts it to a `Config`. Errors include their location.

use super::field_error::FieldError;
use super::http_client::{http, with_unsupported_auth};
use super::otlp::otlp;
use super::remote_write::build_remote_write;
use super::{
    AlertmanagerConfig, Config, Discovery, DnsRecordType, Job, RemoteWrite, ScrapeLimits,
    TargetGroup,
};
use super::{SCRAPE_BYTES_MAX, position, protocols};
use crate::relabel::{Action, Pattern, Rule};
use std::path::Path;
use std::time::Duration;
use synod_monitor_config::{self as yaml, File, Section};
use synod_promql::SCHEMAS;

const MINUTE: Duration = Duration::from_secs(60);
const DEFAULT_SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);
/// Poll interval for file-based discovery. Polling is cheap, and changes should apply promptly.
const FILE_SD_INTERVAL: Duration = Duration::from_secs(5);
const REGISTRY_SD_INTERVAL: Duration = Duration::from_secs(5);

pub(super) type Validated<T> = Result<T, FieldError>;

/// A configuration error, with the file and section it occurred in.
pub(super) struct ConfigError<'a> {
    /// Path and contents of the included file, if the error is in one.
    pub included: Option<&'a (String, String)>,
    /// Section path such as `scrape_configs[0]`; empty for the whole file.
    pub section: String,
    /// Human-readable name of the section, such as the job name.
    pub name: String,
    pub error: FieldError,
}

impl From<FieldError> for ConfigError<'_> {
    fn from(error: FieldError) -> Self {
        ConfigError { included: None, section: String::new(), name: String::new(), error }
    }
}

impl ConfigError<'_> {
    /// Formats the error, with its line and column if they can be found.
    pub fn render(&self, text: &str, base: &Path) -> String {
        let ConfigError { included, section, name, error } = self;
        let text = included.map_or(text, |(_, text)| text);
        let mut message = included.map_or(String::new(), |(path, _)| format!("{path}: "));
        if let Some(location) = position::locate(text, base, section, error) {
            message += &format!("{location}: ");
        }
        if !section.is_empty() {
            message += section;
            message += if name.is_empty() { ": " } else { " " };
        }
        if !name.is_empty() {
            message += &format!("({name}): ");
        }
        message + &error.message
    }
}

/// Reads `prometheus.yml`.
pub(super) fn parse_config(text: &str, base: &Path) -> Result<Config, String> {
    let file = yaml::parse_config(text)?;
    let included_configs =
        included_files(&file, base).map_err(|error| ConfigError::from(error).render(text, base))?;
    let mut included = Vec::new();
    for other in &included_configs {
        let file =
            yaml::parse_scrape_file(&other.1).map_err(|reason| format!("{}: {reason}", other.0))?;
        let scrapes = file.scrape_configs.into_iter().enumerate();
        included.extend(scrapes.map(|(i, scrape)| (Some(other), i, scrape)));
    }
    let inline = file.scrape_configs.iter().enumerate().map(|(i, scrape)| (None, i, scrape));
    let scrapes =
        inline.chain(included.iter().map(|(other, i, scrape)| (*other, *i, scrape))).collect();
    build_config(&file, scrapes, base).map_err(|error| error.render(text, base))
}

/// Returns the path and contents of each file in `scrape_config_files`.
fn included_files(file: &File, base: &Path) -> Validated<Vec<(String, String)>> {
    let mut files = Vec::new();
    for pattern in &file.scrape_config_files {
        let error = |reason: String| {
            FieldError::new("scrape_config_files", &format!("{pattern:?}: {reason}"))
                .with_value(pattern)
        };
        let found = crate::scrape::discovery::glob(&resolve_path(base, pattern));
        for path in found.map_err(error)? {
            let name = path.display().to_string();
            let text = crate::files::read(&path);
            let text = text.map_err(|e| error(format!("{name}: {e}")))?;
            files.push((name, text));
        }
    }
    Ok(files)
}

/// A scrape config with its source file (`None` for the main file) and its index in that file.
type ScrapeEntry<'a> = (Option<&'a (String, String)>, usize, &'a yaml::Scrape);

fn build_config<'a>(
    file: &File,
    scrapes: Vec<ScrapeEntry<'a>>,
    base: &Path,
) -> Result<Config, ConfigError<'a>> {
    let mut ignored = top_level_ignored(file);
    let global = &file.global;
    validate_global(file)?;
    let mut jobs: Vec<Job> = Vec::new();
    for (included, i, scrape) in scrapes {
        let section = format!("scrape_configs[{i}]");
        let name = scrape.job_name.clone();
        let location =
            if name.is_empty() { section.clone() } else { format!("{section} ({name})") };
        let built = build_job(
            scrape,
            global,
            base,
            &mut IgnoredFields { section: &location, ignored: &mut ignored },
        );
        let built = built.and_then(|built| {
            if jobs.iter().any(|j| j.name == built.name) {
                Err(FieldError::new("job_name", "is used by more than one scrape job"))
            } else {
                Ok(built)
            }
        });
        jobs.push(built.map_err(|error| ConfigError { included, section, name, error })?);
    }
    let alerting = &file.alerting;
    let mut alertmanagers = Vec::new();
    for (i, entry) in alerting.alertmanagers.iter().enumerate() {
        let section = format!("alerting.alertmanagers[{i}]");
        let built = build_alertmanagers(
            entry,
            base,
            &mut IgnoredFields { section: &section, ignored: &mut ignored },
        );
        alertmanagers.push(built.map_err(|error| ConfigError { section, ..error.into() })?);
    }
    let mut remote_write: Vec<RemoteWrite> = Vec::new();
    for (i, entry) in file.remote_write.iter().enumerate() {
        let section = format!("remote_write[{i}]");
        let built = build_remote_write(
            entry,
            base,
            i,
            &mut IgnoredFields { section: &section, ignored: &mut ignored },
        );
        let built = built.and_then(|built| {
            if remote_write.iter().any(|r| r.name == built.name) {
                Err(FieldError::invalid("name", &built.name, "is used more than once"))
            } else {
                Ok(built)
            }
        });
        remote_write.push(built.map_err(|error| ConfigError { section, ..error.into() })?);
    }
    let interval = duration_or(&global.evaluation_interval, "global.evaluation_interval", MINUTE)?;
    let tsdb = &file.storage.tsdb;
    Ok(Config {
        jobs,
        rule_files: file.rule_files.iter().map(|p| resolve_path(base, p)).collect(),
        evaluation_interval: interval,
        rule_query_offset: duration_or(
            &global.rule_query_offset,
            "global.rule_query_offset",
            Duration::ZERO,
        )?,
        external_labels: global
            .external_labels
            .iter()
            .map(|(name, value)| (name.clone(), expand_env(value)))
            .collect(),
        alertmanagers,
        alert_relabel: relabel_rules(
            &alerting.alert_relabel_configs,
            "alerting.alert_relabel_configs",
        )?,
        remote_write,
        otlp: otlp(&file.otlp)?,
        out_of_order: parse_duration(
            &tsdb.out_of_order_time_window,
            "storage.tsdb.out_of_order_time_window",
        )?,
        retention: parse_duration(&tsdb.retention.time, "storage.tsdb.retention.time")?,
        retention_bytes: optional_size(&tsdb.retention.size, "storage.tsdb.retention.size")?,
        ignored,
    })
}

/// Returns the ignored fields of the sections that occur only once.
fn top_level_ignored(file: &File) -> Vec<String> {
    let mut ignored = Vec::new();
    add_ignored(&mut ignored, "", file.ignored());
    add_ignored(&mut ignored, "global", file.global.ignored());
    add_ignored(&mut ignored, "storage.exemplars", file.storage.exemplars.ignored());
    add_ignored(&mut ignored, "storage.tsdb", file.storage.tsdb.ignored());
    add_ignored(&mut ignored, "otlp", file.otlp.ignored());
    add_ignored(&mut ignored, "storage.tsdb.retention", file.storage.tsdb.retention.ignored());
    ignored
}

/// Validates the global settings, even those that no job inherits.
fn validate_global(file: &File) -> Validated<()> {
    let global = &file.global;
    let interval =
        nonzero_or(duration_or(&global.scrape_interval, "global.scrape_interval", MINUTE)?, MINUTE);
    if duration_or(&global.scrape_timeout, "global.scrape_timeout", interval)? > interval {
        return Err(FieldError::verbatim(
            "global.scrape_timeout",
            "global.scrape_timeout is longer than global.scrape_interval",
        ));
    }
    check_label_names(global.external_labels.keys(), "global.external_labels")?;
    optional_size(&global.body_size_limit, "global.body_size_limit")?;
    protocols::check(global.scrape_protocols.as_deref(), "global.scrape_protocols")?;
    Ok(())
}

/// Collects ignored fields, prefixed with the current section.
pub(super) struct IgnoredFields<'a> {
    section: &'a str,
    ignored: &'a mut Vec<String>,
}

impl IgnoredFields<'_> {
    pub fn add(&mut self, fields: Vec<&'static str>) {
        add_ignored(self.ignored, self.section, fields);
    }
}

fn add_ignored(ignored: &mut Vec<String>, location: &str, fields: Vec<&'static str>) {
    let dot = if location.is_empty() { "" } else { "." };
    ignored.extend(fields.iter().map(|field| format!("{location}{dot}{field}")));
}

/// Resolves a limit from the job's setting, the global setting and the default. 0 means unlimited.
fn resolve_limit<T: Copy + Default + PartialEq>(
    per_job: Option<T>,
    global: Option<T>,
    default: T,
) -> T {
    per_job.filter(|limit| *limit != T::default()).or(global).or(per_job).unwrap_or(default)
}

fn build_job(
    scrape: &yaml::Scrape,
    global: &yaml::Global,
    base: &Path,
    ignored: &mut IgnoredFields<'_>,
) -> Validated<Job> {
    if scrape.job_name.is_empty() {
        return Err(FieldError::verbatim("job_name", "job_name is missing"));
    }
    ignored.add(scrape.ignored());
    let default =
        nonzero_or(duration_or(&global.scrape_interval, "global.scrape_interval", MINUTE)?, MINUTE);
    let interval =
        nonzero_or(duration_or(&scrape.scrape_interval, "scrape_interval", default)?, default);
    let default =
        duration_or(&global.scrape_timeout, "global.scrape_timeout", DEFAULT_SCRAPE_TIMEOUT)?;
    let default = nonzero_or(default, DEFAULT_SCRAPE_TIMEOUT).min(interval);
    let timeout =
        nonzero_or(duration_or(&scrape.scrape_timeout, "scrape_timeout", default)?, default);
    if timeout > interval {
        return Err(FieldError::verbatim(
            "scrape_timeout",
            "scrape_timeout is longer than scrape_interval",
        ));
    }
    let limits = ScrapeLimits {
        body: resolve_limit(
            optional_size(&scrape.body_size_limit, "body_size_limit")?,
            optional_size(&global.body_size_limit, "global.body_size_limit")?,
            SCRAPE_BYTES_MAX,
        ),
        samples: resolve_limit(scrape.sample_limit, global.sample_limit, 0),
        labels: resolve_limit(scrape.label_limit, global.label_limit, 0),
        label_name: resolve_limit(
            scrape.label_name_length_limit,
            global.label_name_length_limit,
            0,
        ),
        label_value: resolve_limit(
            scrape.label_value_length_limit,
            global.label_value_length_limit,
            0,
        ),
        targets: resolve_limit(scrape.target_limit, global.target_limit, 0),
        buckets: scrape.native_histogram_bucket_limit.unwrap_or(0),
        max_schema: max_schema(scrape.native_histogram_min_bucket_factor)?,
    };
    let fallback = match scrape.fallback_scrape_protocol.as_deref() {
        None => None,
        Some("PrometheusText0.0.4" | "PrometheusText1.0.0") => Some(false),
        Some("OpenMetricsText0.0.1" | "OpenMetricsText1.0.0") => Some(true),
        Some("PrometheusProto") => {
            ignored.add(vec!["fallback_scrape_protocol"]);
            None
        }
        Some(other) => {
            return Err(FieldError::invalid("fallback_scrape_protocol", other, "is not supported"));
        }
    };
    let (accept, protobuf) = protocols::job_accept(scrape, global)?;
    let classic = scrape.always_scrape_classic_histograms;
    let sd_configs = SdConfigs {
        statics: &scrape.static_configs,
        file: &scrape.file_sd_configs,
        http: &scrape.http_sd_configs,
        dns: &scrape.dns_sd_configs,
        synod: &scrape.synod_sd_configs,
    };
    Ok(Job {
        name: scrape.job_name.clone(),
        interval,
        timeout,
        scheme: parse_scheme(&scrape.scheme)?,
        path: scrape.metrics_path.clone().unwrap_or_else(|| "/metrics".into()),
        params: scrape.params.clone().into_iter().collect(),
        honor_labels: scrape.honor_labels,
        honor_timestamps: scrape.honor_timestamps.unwrap_or(true),
        compressed: scrape.enable_compression.unwrap_or(true),
        track_staleness: scrape.track_timestamps_staleness,
        fallback,
        accept,
        protobuf,
        keep_classic: classic.or(global.always_scrape_classic_histograms).unwrap_or(false),
        relabel: relabel_rules(&scrape.relabel_configs, "relabel_configs")?,
        metric_relabel: relabel_rules(&scrape.metric_relabel_configs, "metric_relabel_configs")?,
        limits,
        discovery: build_discovery(&sd_configs, !scrape.relabel_configs.is_empty(), base, ignored)?,
        http: http(scrape.http(), base, ignored)?,
    })
}

/// Returns the highest schema whose bucket growth factor is at least `factor`, or `None` for no
/// limit.
fn max_schema(factor: Option<f64>) -> Validated<Option<i32>> {
    match factor {
        None => Ok(None),
        Some(factor) if factor.is_nan() || factor < 0.0 => Err(FieldError::new(
            "native_histogram_min_bucket_factor",
            &format!("{factor} is out of range: expected 0 or more"),
        )),
        // Every schema grows by more than 1.
        Some(factor) if factor <= 1.0 => Ok(None),
        // Buckets of schema n grow by 2^(2^-n).
        Some(factor) => {
            let schema = (-factor.log2().log2()).floor();
            let coarsest = *SCHEMAS.start();
            let finest = *SCHEMAS.end();
            Ok(Some((schema as i32).clamp(coarsest, finest)))
        }
    }
}

fn parse_scheme(scheme: &Option<String>) -> Validated<String> {
    match scheme.as_deref().map(str::to_ascii_lowercase).as_deref() {
        None => Ok("http".into()),
        Some(known @ ("http" | "https")) => Ok(known.into()),
        Some(other) => Err(FieldError::invalid("scheme", other, "is neither http nor https")),
    }
}

/// The service discovery settings of a section.
struct SdConfigs<'a> {
    statics: &'a [yaml::Static],
    file: &'a [yaml::FileSd],
    http: &'a [yaml::HttpSd],
    dns: &'a [yaml::DnsSd],
    synod: &'a [yaml::SynodSd],
}

/// Validates the discovery settings. If `relabelled`, addresses are not checked because relabelling
/// may rewrite them.
fn build_discovery(
    sd_configs: &SdConfigs<'_>,
    relabelled: bool,
    base: &Path,
    ignored: &mut IgnoredFields<'_>,
) -> Validated<Vec<Discovery>> {
    let mut discoveries = Vec::new();
    if !sd_configs.statics.is_empty() {
        let groups: Vec<TargetGroup> =
            sd_configs.statics.iter().cloned().map(target_group).collect();
        for source in sd_configs.statics {
            check_label_names(source.labels.keys(), "static_configs.labels")?;
        }
        for target in groups.iter().flat_map(|g| &g.targets) {
            if target.contains('/') && !relabelled {
                let reason =
                    "is not HOST:PORT (set the path in metrics_path and the scheme in scheme)";
                return Err(FieldError::invalid("static_configs", target, reason));
            }
        }
        discoveries.push(Discovery::Static(groups));
    }
    for file in sd_configs.file {
        if file.files.is_empty() {
            return Err(FieldError::verbatim("files", "files is empty").within("file_sd_configs"));
        }
        for pattern in &file.files {
            if pattern.rsplit_once('/').is_some_and(|(dir, _)| dir.contains('*')) {
                return Err(FieldError::invalid(
                    "file_sd_configs",
                    pattern,
                    "has a * in a directory name; only the file name can contain one",
                ));
            }
            let extensions = [".yml", ".yaml", ".json", ".YML", ".YAML", ".JSON"];
            let has_known_extension = extensions.iter().any(|e| pattern.ends_with(e));
            if !has_known_extension {
                return Err(FieldError::invalid(
                    "file_sd_configs",
                    pattern,
                    "must end with .yml, .yaml or .json",
                ));
            }
        }
        let interval = duration_or(
            &file.refresh_interval,
            "file_sd_configs.refresh_interval",
            FILE_SD_INTERVAL,
        )?;
        let patterns = file.files.iter().map(|p| resolve_path(base, p)).collect();
        discoveries.push(Discovery::File { patterns, interval: interval.min(FILE_SD_INTERVAL) });
    }
    for source in sd_configs.http {
        ignored.add(source.ignored());
        check_url(&source.url).map_err(|error| error.within("http_sd_configs"))?;
        let interval =
            duration_or(&source.refresh_interval, "http_sd_configs.refresh_interval", MINUTE)?;
        let http = Box::new(http(source.http(), base, ignored)?);
        discoveries.push(Discovery::Http { url: source.url.clone(), interval, http });
    }
    for source in sd_configs.dns {
        discoveries.push(build_dns(source)?);
    }
    for source in sd_configs.synod {
        let name = "synod_sd_configs.refresh_interval";
        let interval = duration_or(&source.refresh_interval, name, REGISTRY_SD_INTERVAL)?;
        discoveries.push(Discovery::Registry { services: source.services.clone(), interval });
    }
    Ok(discoveries)
}

fn build_dns(raw: &yaml::DnsSd) -> Validated<Discovery> {
    if raw.names.is_empty() {
        return Err(FieldError::verbatim("names", "names is empty").within("dns_sd_configs"));
    }
    let kind = match &*raw.r#type.as_deref().unwrap_or("SRV").to_ascii_uppercase() {
        "A" => DnsRecordType::A,
        "AAAA" => DnsRecordType::Aaaa,
        "MX" => DnsRecordType::Mx,
        "NS" => DnsRecordType::Ns,
        "SRV" => DnsRecordType::Srv,
        other => {
            let message = format!("type {other:?} is not one of A, AAAA, MX, NS, SRV");
            return Err(FieldError::verbatim("type", &message)
                .with_value(other)
                .within("dns_sd_configs"));
        }
    };
    let port = match (kind, raw.port) {
        (DnsRecordType::Srv, _) => 0,
        (_, Some(port)) if port > 0 => port,
        _ => {
            return Err(FieldError::new(
                "dns_sd_configs",
                "port is required for record types other than SRV",
            ));
        }
    };
    let interval = duration_or(
        &raw.refresh_interval,
        "dns_sd_configs.refresh_interval",
        Duration::from_secs(30),
    )?;
    Ok(Discovery::Dns { names: raw.names.clone(), kind, port, interval })
}

fn build_alertmanagers(
    raw: &yaml::Alertmanager,
    base: &Path,
    ignored: &mut IgnoredFields<'_>,
) -> Validated<AlertmanagerConfig> {
    ignored.add(raw.ignored());
    if !matches!(raw.api_version.as_deref(), None | Some("v2")) {
        return Err(FieldError::new("api_version", "only v2 is supported"));
    }
    let sd_configs = SdConfigs {
        statics: &raw.static_configs,
        file: &raw.file_sd_configs,
        http: &raw.http_sd_configs,
        dns: &raw.dns_sd_configs,
        synod: &raw.synod_sd_configs,
    };
    Ok(AlertmanagerConfig {
        discovery: build_discovery(&sd_configs, !raw.relabel_configs.is_empty(), base, ignored)?,
        scheme: parse_scheme(&raw.scheme)?,
        path_prefix: raw.path_prefix.clone(),
        timeout: duration_or(&raw.timeout, "timeout", Duration::from_secs(10))?,
        relabel: relabel_rules(&raw.relabel_configs, "relabel_configs")?,
        http: with_unsupported_auth(http(raw.http(), base, ignored)?, &[("sigv4", raw.sigv4)])?,
    })
}

pub(super) fn relabel_rules(rules: &[yaml::Relabel], location: &str) -> Validated<Vec<Rule>> {
    let convert_rule = |(i, rule): (usize, &yaml::Relabel)| {
        relabel_rule(rule).map_err(|error| error.within(&format!("{location}[{i}]")))
    };
    rules.iter().enumerate().map(convert_rule).collect()
}

fn relabel_rule(raw: &yaml::Relabel) -> Validated<Rule> {
    let action = raw.action.as_deref().unwrap_or("replace");
    let action = Action::parse(action).ok_or_else(|| {
        FieldError::verbatim("action", &format!("unknown action {action:?}")).with_value(action)
    })?;
    let mut rule = Rule::new(action);
    rule.source = raw.source_labels.clone();
    rule.target = raw.target_label.clone();
    rule.modulus = raw.modulus;
    if let Some(separator) = &raw.separator {
        rule.separator = separator.clone();
    }
    if let Some(regex) = &raw.regex {
        rule.pattern = Pattern::new(regex)
            .map_err(|message| FieldError::verbatim("regex", &message).with_value(regex))?;
    }
    if let Some(replacement) = &raw.replacement {
        rule.replacement = replacement.clone();
    }
    rule.check().map_err(|message| FieldError::verbatim("action", &message))?;
    Ok(rule)
}

pub(super) fn resolve_path(base: &Path, file: &str) -> String {
    base.join(file).to_string_lossy().into_owned()
}

fn parse_duration(text: &Option<String>, name: &str) -> Validated<Option<Duration>> {
    let Some(text) = text else { return Ok(None) };
    let ms = if text == "0" { Some(0) } else { synod_promql::parse_duration(text) };
    let ms = ms.ok_or_else(|| {
        FieldError::invalid(name, text, "is not a valid duration (such as 15s or 1m30s)")
    })?;
    Ok(Some(Duration::from_millis(ms.max(0) as u64)))
}

pub(super) fn duration_or(
    text: &Option<String>,
    name: &str,
    default: Duration,
) -> Validated<Duration> {
    Ok(parse_duration(text, name)?.unwrap_or(default))
}

fn optional_size(text: &Option<String>, name: &str) -> Validated<Option<u64>> {
    let Some(text) = text else { return Ok(None) };
    parse_size(text)
        .map(Some)
        .ok_or_else(|| FieldError::invalid(name, text, "is not a valid size (such as 10MB)"))
}

/// Returns `default` if `duration` is zero.
fn nonzero_or(duration: Duration, default: Duration) -> Duration {
    if duration.is_zero() { default } else { duration }
}

/// Rejects empty label names.
fn check_label_names<'a>(
    mut names: impl Iterator<Item = &'a String>,
    location: &str,
) -> Validated<()> {
    if names.any(String::is_empty) {
        Err(FieldError::new(location, "a label has no name"))
    } else {
        Ok(())
    }
}

/// Parses a size such as `10MB` or `1GB512MB` into bytes. Units are powers of 1,024, as in
/// Prometheus.
pub fn parse_size(text: &str) -> Option<u64> {
    if text == "0" {
        return Some(0);
    }
    let mut sum = 0.0;
    let mut rest = text;
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let number: f64 = rest[..end].parse().ok()?;
        let unit_end =
            rest[end..].find(|c: char| c.is_ascii_digit()).map_or(rest.len(), |pos| end + pos);
        let letters = rest[end..unit_end].strip_suffix('B')?;
        let letters = letters.strip_suffix('i').filter(|l| !l.is_empty()).unwrap_or(letters);
        let power = ["", "K", "M", "G", "T", "P", "E"].iter().position(|l| *l == letters)?;
        sum += number * 1024f64.powi(power as i32);
        rest = &rest[unit_end..];
    }
    (!text.is_empty()).then_some(sum as u64)
}

/// Parses target groups from file or HTTP discovery, in YAML or JSON.
pub(crate) fn parse_target_groups(text: &str) -> Result<Vec<TargetGroup>, String> {
    Ok(yaml::parse_targets(text)?.into_iter().map(target_group).collect())
}

fn target_group(listed: yaml::Static) -> TargetGroup {
    TargetGroup { targets: listed.targets, labels: listed.labels.into_iter().collect() }
}

/// Checks that `text` is an HTTP or HTTPS URL.
pub(super) fn check_url(text: &str) -> Validated<()> {
    let uri: Option<http::Uri> = text.parse().ok();
    match uri.as_ref().and_then(http::Uri::scheme_str) {
        Some("http" | "https") => Ok(()),
        _ => {
            let message = format!("url {:?} is not an http:// or https:// URL", redact_url(text));
            Err(FieldError::verbatim("url", &message).with_value(text))
        }
    }
}

/// Redacts the username and password in a URL, even if a slash in the password makes the URL
/// invalid.
pub(crate) fn redact_url(url: &str) -> String {
    let authority_start = url.find("://").map_or(0, |pos| pos + 3);
    let end = url[authority_start..].find('/').map_or(url.len(), |pos| authority_start + pos);
    let authority = &url[authority_start..end];
    let host = authority.rsplit('@').next().unwrap_or(authority);
    let port = host.rsplit_once(':').map_or("", |(_, port)| port);
    // A non-numeric port may really be the start of a password.
    let is_valid = host.ends_with(']') || port.bytes().all(|b| b.is_ascii_digit());
    match if is_valid { authority.rfind('@') } else { url[authority_start..].rfind('@') } {
        Some(pos) => format!("{}…{}", &url[..authority_start], &url[authority_start + pos..]),
        None => url.to_owned(),
    }
}

/// Expands the environment variables `$NAME` and `${NAME}`. `$$` is a literal dollar sign.
fn expand_env(text: &str) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some(pos) = rest.find('$') {
        out.push_str(&rest[..pos]);
        rest = &rest[pos + 1..];
        let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
        let (name, after) = if let Some(inner) = rest.strip_prefix('{') {
            match inner.split_once('}') {
                Some((name, after)) => (name, after),
                None => (inner, ""),
            }
        } else if let Some(after) = rest.strip_prefix('$') {
            out.push('$');
            rest = after;
            continue;
        } else {
            rest.split_at(rest.find(|c| !is_name(c)).unwrap_or(rest.len()))
        };
        out.push_str(&std::env::var(name).unwrap_or_default());
        rest = after;
    }
    out + rest
}
