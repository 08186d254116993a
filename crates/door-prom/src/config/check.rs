//! Validates the parsed YAML and converts it to a `Config`. Errors include their location.

use super::otlp::otlp;
use super::remote::remote;
use super::requests::{demanding, http};
use super::{Alertmanagers, Config, Discovery, Group, Job, Record, RemoteWrite, ScrapeLimits};
use super::{PAGE_BYTES_MAX, places, protocols};
use crate::relabel::{Action, Pattern, Rule};
use std::path::Path;
use std::time::Duration;
use synod_prom_yaml::{self as yaml, File, Section};
use synod_promql::SCHEMAS;

const MINUTE: Duration = Duration::from_secs(60);
/// Default scrape timeout.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Poll interval for file-based discovery. Polling is cheap, and changes should apply promptly.
const FILES_EVERY: Duration = Duration::from_secs(5);
const REGISTRY_EVERY: Duration = Duration::from_secs(5);

pub(super) type Checked<T> = Result<T, String>;

/// A configuration error, with the file and section it occurred in.
pub(super) struct Mistake<'a> {
    /// Path and contents of the included file, if the error is in one.
    pub other: Option<&'a (String, String)>,
    /// Section path such as `scrape_configs[0]`; empty for the whole file.
    pub section: String,
    /// Human-readable name of the section, such as the job name.
    pub name: String,
    pub why: String,
}

impl From<String> for Mistake<'_> {
    fn from(why: String) -> Self {
        Mistake { other: None, section: String::new(), name: String::new(), why }
    }
}

impl Mistake<'_> {
    /// Formats the error, with its line and column if they can be found.
    pub fn told(&self, text: &str, base: &Path) -> String {
        let Mistake { other, section, name, why } = self;
        let text = other.map_or(text, |(_, text)| text);
        let mut told = other.map_or(String::new(), |(path, _)| format!("{path}: "));
        if let Some(place) = places::find(text, base, section, why) {
            told += &format!("{place}: ");
        }
        if !section.is_empty() {
            told += section;
            told += if name.is_empty() { ": " } else { " " };
        }
        if !name.is_empty() {
            told += &format!("({name}): ");
        }
        told + why
    }
}

/// Reads `prometheus.yml`.
pub(super) fn config(text: &str, base: &Path) -> Checked<Config> {
    let file = yaml::file(text)?;
    let others = other_files(&file, base).map_err(|why| Mistake::from(why).told(text, base))?;
    let mut more = Vec::new();
    for other in &others {
        let file = yaml::scrape_file(&other.1).map_err(|why| format!("{}: {why}", other.0))?;
        let scrapes = file.scrape_configs.into_iter().enumerate();
        more.extend(scrapes.map(|(i, scrape)| (Some(other), i, scrape)));
    }
    let own = file.scrape_configs.iter().enumerate().map(|(i, scrape)| (None, i, scrape));
    let scrapes = own.chain(more.iter().map(|(other, i, scrape)| (*other, *i, scrape))).collect();
    checked(&file, scrapes, base).map_err(|mistake| mistake.told(text, base))
}

/// Returns the path and contents of each file in `scrape_config_files`.
fn other_files(file: &File, base: &Path) -> Checked<Vec<(String, String)>> {
    let mut all = Vec::new();
    for pattern in &file.scrape_config_files {
        let found = crate::discovery::glob(&joined(base, pattern));
        for path in found.map_err(|why| format!("scrape_config_files: {pattern:?}: {why}"))? {
            let name = path.display().to_string();
            let text = crate::files::read(&path);
            let text =
                text.map_err(|e| format!("scrape_config_files: {pattern:?}: {name}: {e}"))?;
            all.push((name, text));
        }
    }
    Ok(all)
}

/// A scrape config with its source file (`None` for the main file) and its index in that file.
type Listed<'a> = (Option<&'a (String, String)>, usize, &'a yaml::Scrape);

fn checked<'a>(file: &File, scrapes: Vec<Listed<'a>>, base: &Path) -> Result<Config, Mistake<'a>> {
    let mut ignored = Vec::new();
    note(&mut ignored, "", file.ignored());
    note(&mut ignored, "global", file.global.ignored());
    note(&mut ignored, "storage.exemplars", file.storage.exemplars.ignored());
    note(&mut ignored, "storage.tsdb", file.storage.tsdb.ignored());
    note(&mut ignored, "otlp", file.otlp.ignored());
    note(&mut ignored, "storage.tsdb.retention", file.storage.tsdb.retention.ignored());
    let global = &file.global;
    // Validate the global settings even if no job inherits them.
    let every = or_usual(time(&global.scrape_interval, "global.scrape_interval", MINUTE)?, MINUTE);
    if time(&global.scrape_timeout, "global.scrape_timeout", every)? > every {
        return Err("global.scrape_timeout is longer than global.scrape_interval"
            .to_owned()
            .into());
    }
    named(global.external_labels.keys(), "global.external_labels")?;
    bytes(&global.body_size_limit, "global.body_size_limit")?;
    protocols::check(global.scrape_protocols.as_deref(), "global.scrape_protocols")?;
    let mut jobs: Vec<Job> = Vec::new();
    for (other, i, scrape) in scrapes {
        let (section, name) = (format!("scrape_configs[{i}]"), scrape.job_name.clone());
        let place = if name.is_empty() { section.clone() } else { format!("{section} ({name})") };
        let made = job(scrape, global, base, &mut Notes { place: &place, ignored: &mut ignored });
        let made = made.and_then(|made| match jobs.iter().any(|j| j.name == made.name) {
            true => Err("job_name: there is another job of this name".into()),
            false => Ok(made),
        });
        jobs.push(made.map_err(|why| Mistake { other, section, name, why })?);
    }
    let alerting = &file.alerting;
    let mut alertmanagers = Vec::new();
    for (i, one) in alerting.alertmanagers.iter().enumerate() {
        let section = format!("alerting.alertmanagers[{i}]");
        let made = managers(one, base, &mut Notes { place: &section, ignored: &mut ignored });
        alertmanagers.push(made.map_err(|why| Mistake { section, ..why.into() })?);
    }
    let mut remote_write: Vec<RemoteWrite> = Vec::new();
    for (i, one) in file.remote_write.iter().enumerate() {
        let section = format!("remote_write[{i}]");
        let made = remote(one, base, i, &mut Notes { place: &section, ignored: &mut ignored });
        let made = made.and_then(|made| match remote_write.iter().any(|r| r.name == made.name) {
            true => Err(format!("name: there is another of the name {:?}", made.name)),
            false => Ok(made),
        });
        remote_write.push(made.map_err(|why| Mistake { section, ..why.into() })?);
    }
    let every = time(&global.evaluation_interval, "global.evaluation_interval", MINUTE)?;
    let tsdb = &file.storage.tsdb;
    Ok(Config {
        jobs,
        rule_files: file.rule_files.iter().map(|p| joined(base, p)).collect(),
        evaluation_every: every,
        rule_query_offset: time(
            &global.rule_query_offset,
            "global.rule_query_offset",
            Duration::ZERO,
        )?,
        external_labels: global
            .external_labels
            .iter()
            .map(|(name, value)| (name.clone(), expanded(value)))
            .collect(),
        alertmanagers,
        alert_relabel: rules(&alerting.alert_relabel_configs, "alerting.alert_relabel_configs")?,
        remote_write,
        otlp: otlp(&file.otlp)?,
        out_of_order: option(
            &tsdb.out_of_order_time_window,
            "storage.tsdb.out_of_order_time_window",
        )?,
        retention: option(&tsdb.retention.time, "storage.tsdb.retention.time")?,
        retention_bytes: bytes(&tsdb.retention.size, "storage.tsdb.retention.size")?,
        ignored,
    })
}

/// Collects ignored fields, prefixed with the current section.
pub(super) struct Notes<'a> {
    place: &'a str,
    ignored: &'a mut Vec<String>,
}

impl Notes<'_> {
    pub fn add(&mut self, fields: Vec<&'static str>) {
        note(self.ignored, self.place, fields);
    }
}

fn note(ignored: &mut Vec<String>, place: &str, fields: Vec<&'static str>) {
    let dot = if place.is_empty() { "" } else { "." };
    ignored.extend(fields.iter().map(|field| format!("{place}{dot}{field}")));
}

/// Resolves a limit from the job's setting, the global setting and the default. 0 means unlimited.
fn limit<T: Copy + Default + PartialEq>(own: Option<T>, all: Option<T>, usual: T) -> T {
    own.filter(|limit| *limit != T::default()).or(all).or(own).unwrap_or(usual)
}

fn job(
    scrape: &yaml::Scrape,
    global: &yaml::Global,
    base: &Path,
    notes: &mut Notes<'_>,
) -> Checked<Job> {
    if scrape.job_name.is_empty() {
        return Err("job_name is missing".into());
    }
    notes.add(scrape.ignored());
    let usual = or_usual(time(&global.scrape_interval, "global.scrape_interval", MINUTE)?, MINUTE);
    let every = or_usual(time(&scrape.scrape_interval, "scrape_interval", usual)?, usual);
    let usual = time(&global.scrape_timeout, "global.scrape_timeout", TIMEOUT)?;
    let usual = or_usual(usual, TIMEOUT).min(every);
    let timeout = or_usual(time(&scrape.scrape_timeout, "scrape_timeout", usual)?, usual);
    if timeout > every {
        return Err("scrape_timeout is longer than scrape_interval".into());
    }
    let limits = ScrapeLimits {
        body: limit(
            bytes(&scrape.body_size_limit, "body_size_limit")?,
            bytes(&global.body_size_limit, "global.body_size_limit")?,
            PAGE_BYTES_MAX,
        ),
        samples: limit(scrape.sample_limit, global.sample_limit, 0),
        labels: limit(scrape.label_limit, global.label_limit, 0),
        label_name: limit(scrape.label_name_length_limit, global.label_name_length_limit, 0),
        label_value: limit(scrape.label_value_length_limit, global.label_value_length_limit, 0),
        targets: limit(scrape.target_limit, global.target_limit, 0),
        buckets: scrape.native_histogram_bucket_limit.unwrap_or(0),
        finest: finest(scrape.native_histogram_min_bucket_factor)?,
    };
    let fallback = match scrape.fallback_scrape_protocol.as_deref() {
        None => None,
        Some("PrometheusText0.0.4" | "PrometheusText1.0.0") => Some(false),
        Some("OpenMetricsText0.0.1" | "OpenMetricsText1.0.0") => Some(true),
        Some("PrometheusProto") => {
            notes.add(vec!["fallback_scrape_protocol"]);
            None
        }
        Some(other) => {
            return Err(format!(
                "fallback_scrape_protocol: {other:?} is not one that is read here"
            ));
        }
    };
    let (accept, protobuf) = protocols::of_job(scrape, global)?;
    let classic = scrape.always_scrape_classic_histograms;
    let found = Sources {
        fixed: &scrape.static_configs,
        file: &scrape.file_sd_configs,
        http: &scrape.http_sd_configs,
        dns: &scrape.dns_sd_configs,
        synod: &scrape.synod_sd_configs,
    };
    Ok(Job {
        name: scrape.job_name.clone(),
        every,
        timeout,
        scheme: scheme(&scrape.scheme)?,
        path: scrape.metrics_path.clone().unwrap_or_else(|| "/metrics".into()),
        params: scrape.params.clone().into_iter().collect(),
        honor_labels: scrape.honor_labels,
        honor_timestamps: scrape.honor_timestamps.unwrap_or(true),
        compressed: scrape.enable_compression.unwrap_or(true),
        end_timed: scrape.track_timestamps_staleness,
        fallback,
        accept,
        protobuf,
        classic: classic.or(global.always_scrape_classic_histograms).unwrap_or(false),
        relabel: rules(&scrape.relabel_configs, "relabel_configs")?,
        metric_relabel: rules(&scrape.metric_relabel_configs, "metric_relabel_configs")?,
        limits,
        discovery: discovery(&found, !scrape.relabel_configs.is_empty(), base, notes)?,
        http: http(scrape.http(), base, notes)?,
    })
}

/// Returns the highest schema whose bucket growth factor is at least `factor`, or `None` for no
/// limit.
fn finest(factor: Option<f64>) -> Checked<Option<i32>> {
    match factor {
        None => Ok(None),
        Some(factor) if factor.is_nan() || factor < 0.0 => {
            Err(format!("native_histogram_min_bucket_factor: {factor} is no factor"))
        }
        // Every schema grows by more than 1.
        Some(factor) if factor <= 1.0 => Ok(None),
        // Buckets of schema n grow by 2^(2^-n).
        Some(factor) => {
            let schema = (-factor.log2().log2()).floor();
            let (coarsest, finest) = (*SCHEMAS.start(), *SCHEMAS.end());
            Ok(Some((schema as i32).clamp(coarsest, finest)))
        }
    }
}

fn scheme(scheme: &Option<String>) -> Checked<String> {
    match scheme.as_deref().map(str::to_ascii_lowercase).as_deref() {
        None => Ok("http".into()),
        Some(known @ ("http" | "https")) => Ok(known.into()),
        Some(other) => Err(format!("scheme: {other:?} is neither http nor https")),
    }
}

/// The service discovery settings of a section.
struct Sources<'a> {
    fixed: &'a [yaml::Static],
    file: &'a [yaml::FileSd],
    http: &'a [yaml::HttpSd],
    dns: &'a [yaml::DnsSd],
    synod: &'a [yaml::SynodSd],
}

/// Validates the discovery settings. If `relabelled`, addresses are not checked because relabelling
/// may rewrite them.
fn discovery(
    found: &Sources<'_>,
    relabelled: bool,
    base: &Path,
    notes: &mut Notes<'_>,
) -> Checked<Vec<Discovery>> {
    let mut all = Vec::new();
    if !found.fixed.is_empty() {
        let groups: Vec<Group> = found.fixed.iter().cloned().map(group).collect();
        for one in found.fixed {
            named(one.labels.keys(), "static_configs.labels")?;
        }
        for target in groups.iter().flat_map(|g| &g.targets) {
            if target.contains('/') && !relabelled {
                return Err(format!(
                    "static_configs: {target:?} is no HOST:PORT (the path goes to metrics_path, \
                     the scheme to scheme)"
                ));
            }
        }
        all.push(Discovery::Static(groups));
    }
    for file in found.file {
        if file.files.is_empty() {
            return Err("file_sd_configs: files is empty".into());
        }
        for pattern in &file.files {
            if pattern.rsplit_once('/').is_some_and(|(folder, _)| folder.contains('*')) {
                return Err(format!("file_sd_configs: {pattern:?} has a * in a folder's name"));
            }
            let ends = [".yml", ".yaml", ".json", ".YML", ".YAML", ".JSON"];
            let known = ends.iter().any(|e| pattern.ends_with(e));
            if !known {
                return Err(format!(
                    "file_sd_configs: {pattern:?} must end with .yml, .yaml or .json"
                ));
            }
        }
        let every = time(&file.refresh_interval, "file_sd_configs.refresh_interval", FILES_EVERY)?;
        let patterns = file.files.iter().map(|p| joined(base, p)).collect();
        all.push(Discovery::File { patterns, every: every.min(FILES_EVERY) });
    }
    for one in found.http {
        notes.add(one.ignored());
        url(&one.url).map_err(|why| format!("http_sd_configs: {why}"))?;
        let every = time(&one.refresh_interval, "http_sd_configs.refresh_interval", MINUTE)?;
        let http = Box::new(http(one.http(), base, notes)?);
        all.push(Discovery::Http { url: one.url.clone(), every, http });
    }
    for one in found.dns {
        all.push(dns(one)?);
    }
    for one in found.synod {
        let name = "synod_sd_configs.refresh_interval";
        let every = time(&one.refresh_interval, name, REGISTRY_EVERY)?;
        all.push(Discovery::Registry { services: one.services.clone(), every });
    }
    Ok(all)
}

fn dns(one: &yaml::DnsSd) -> Checked<Discovery> {
    if one.names.is_empty() {
        return Err("dns_sd_configs: names is empty".into());
    }
    let kind = match &*one.r#type.as_deref().unwrap_or("SRV").to_ascii_uppercase() {
        "A" => Record::A,
        "AAAA" => Record::Aaaa,
        "MX" => Record::Mx,
        "NS" => Record::Ns,
        "SRV" => Record::Srv,
        other => {
            return Err(format!("dns_sd_configs: type {other:?} is none of A, AAAA, MX, NS, SRV"));
        }
    };
    let port = match (kind, one.port) {
        (Record::Srv, _) => 0,
        (_, Some(port)) if port > 0 => port,
        _ => return Err("dns_sd_configs: records other than SRV need port".into()),
    };
    let every =
        time(&one.refresh_interval, "dns_sd_configs.refresh_interval", Duration::from_secs(30))?;
    Ok(Discovery::Dns { names: one.names.clone(), kind, port, every })
}

fn managers(
    one: &yaml::Alertmanager,
    base: &Path,
    notes: &mut Notes<'_>,
) -> Checked<Alertmanagers> {
    notes.add(one.ignored());
    if !matches!(one.api_version.as_deref(), None | Some("v2")) {
        return Err("api_version: only v2 is spoken".into());
    }
    let found = Sources {
        fixed: &one.static_configs,
        file: &one.file_sd_configs,
        http: &one.http_sd_configs,
        dns: &one.dns_sd_configs,
        synod: &one.synod_sd_configs,
    };
    Ok(Alertmanagers {
        discovery: discovery(&found, !one.relabel_configs.is_empty(), base, notes)?,
        scheme: scheme(&one.scheme)?,
        path_prefix: one.path_prefix.clone(),
        timeout: time(&one.timeout, "timeout", Duration::from_secs(10))?,
        relabel: rules(&one.relabel_configs, "relabel_configs")?,
        http: demanding(http(one.http(), base, notes)?, &[("sigv4", one.sigv4)])?,
    })
}

pub(super) fn rules(all: &[yaml::Relabel], place: &str) -> Checked<Vec<Rule>> {
    let named =
        |(i, one): (usize, &yaml::Relabel)| rule(one).map_err(|e| format!("{place}[{i}]: {e}"));
    all.iter().enumerate().map(named).collect()
}

fn rule(one: &yaml::Relabel) -> Checked<Rule> {
    let action = one.action.as_deref().unwrap_or("replace");
    let action = Action::named(action).ok_or_else(|| format!("action {action:?} is not known"))?;
    let mut rule = Rule::new(action);
    rule.source = one.source_labels.clone();
    rule.target = one.target_label.clone();
    rule.modulus = one.modulus;
    if let Some(separator) = &one.separator {
        rule.separator = separator.clone();
    }
    if let Some(regex) = &one.regex {
        rule.pattern = Pattern::new(regex)?;
    }
    if let Some(replacement) = &one.replacement {
        rule.replacement = replacement.clone();
    }
    rule.check()?;
    Ok(rule)
}

pub(super) fn joined(base: &Path, file: &str) -> String {
    base.join(file).to_string_lossy().into_owned()
}

fn option(text: &Option<String>, name: &str) -> Checked<Option<Duration>> {
    let Some(text) = text else { return Ok(None) };
    let ms = if text == "0" { Some(0) } else { synod_promql::duration(text) };
    let ms = ms.ok_or_else(|| format!("{name}: {text:?} is no duration (such as 15s or 1m30s)"))?;
    Ok(Some(Duration::from_millis(ms.max(0) as u64)))
}

pub(super) fn time(text: &Option<String>, name: &str, usual: Duration) -> Checked<Duration> {
    Ok(option(text, name)?.unwrap_or(usual))
}

fn bytes(text: &Option<String>, name: &str) -> Checked<Option<u64>> {
    let Some(text) = text else { return Ok(None) };
    size(text).map(Some).ok_or_else(|| format!("{name}: {text:?} is no size (such as 10MB)"))
}

/// Returns the default `usual` if `length` is zero.
fn or_usual(length: Duration, usual: Duration) -> Duration {
    if length.is_zero() { usual } else { length }
}

/// Rejects empty label names.
fn named<'a>(mut names: impl Iterator<Item = &'a String>, place: &str) -> Checked<()> {
    match names.any(String::is_empty) {
        true => Err(format!("{place}: a label has no name")),
        false => Ok(()),
    }
}

/// Parses a size such as `10MB` or `1GB512MB` into bytes. Units are powers of 1,024, as in
/// Prometheus.
pub fn size(text: &str) -> Option<u64> {
    if text == "0" {
        return Some(0);
    }
    let (mut sum, mut rest) = (0.0, text);
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let number: f64 = rest[..end].parse().ok()?;
        let unit = rest[end..].find(|c: char| c.is_ascii_digit()).map_or(rest.len(), |at| end + at);
        let letters = rest[end..unit].strip_suffix('B')?;
        let letters = letters.strip_suffix('i').filter(|l| !l.is_empty()).unwrap_or(letters);
        let power = ["", "K", "M", "G", "T", "P", "E"].iter().position(|l| *l == letters)?;
        sum += number * 1024f64.powi(power as i32);
        rest = &rest[unit..];
    }
    (!text.is_empty()).then_some(sum as u64)
}

/// Parses target groups from file or HTTP discovery, in YAML or JSON.
pub(crate) fn groups(text: &str) -> Checked<Vec<Group>> {
    Ok(yaml::targets(text)?.into_iter().map(group).collect())
}

fn group(listed: yaml::Static) -> Group {
    Group { targets: listed.targets, labels: listed.labels.into_iter().collect() }
}

/// Checks that `text` is an HTTP or HTTPS URL.
pub(super) fn url(text: &str) -> Checked<()> {
    let uri: Option<http::Uri> = text.parse().ok();
    match uri.as_ref().and_then(http::Uri::scheme_str) {
        Some("http" | "https") => Ok(()),
        _ => Err(format!("url {:?} is no http:// or https:// address", masked(text))),
    }
}

/// Redacts the username and password in a URL, even if a slash in the password makes the URL
/// invalid.
pub(crate) fn masked(url: &str) -> String {
    let after = url.find("://").map_or(0, |at| at + 3);
    let end = url[after..].find('/').map_or(url.len(), |at| after + at);
    let authority = &url[after..end];
    let host = authority.rsplit('@').next().unwrap_or(authority);
    let port = host.rsplit_once(':').map_or("", |(_, port)| port);
    // A non-numeric port may really be the start of a password.
    let whole = host.ends_with(']') || port.bytes().all(|b| b.is_ascii_digit());
    match if whole { authority.rfind('@') } else { url[after..].rfind('@') } {
        Some(at) => format!("{}…{}", &url[..after], &url[after + at..]),
        None => url.to_owned(),
    }
}

/// Expands the environment variables `$NAME` and `${NAME}`. `$$` is a literal dollar sign.
fn expanded(text: &str) -> String {
    let (mut out, mut rest) = (String::new(), text);
    while let Some(at) = rest.find('$') {
        out.push_str(&rest[..at]);
        rest = &rest[at + 1..];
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
