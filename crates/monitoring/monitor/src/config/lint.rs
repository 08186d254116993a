//! Offline validation of a configuration file and the files it references.

use super::field_error::FieldError;
use super::validate::ConfigError;
use super::{Config, Discovery, Job, base_dir, parse_target_groups};
use crate::scrape::discovery::glob;
use crate::scrape::targets::Target;
use crate::transport::client::Client;
use crate::transport::proxy::proxy_rules;
use std::path::Path;
use std::sync::Arc;
use synod_monitor_config::Http;
use synod_monitor_rules::RuleFile;
use synod_promql::Labels;

/// The result of validating a configuration file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LintReport {
    /// Errors, each with its file, position and field.
    pub errors: Vec<String>,
    /// Valid fields that Synod ignores.
    pub ignored: Vec<String>,
    /// Warnings about likely mistakes.
    pub warnings: Vec<String>,
    /// Number of scrape jobs.
    pub jobs: usize,
    /// Referenced rule files, each with its number of rules.
    pub rule_files: Vec<(String, usize)>,
}

/// A linter for one section of the file.
struct SectionLinter<'a> {
    report: &'a mut LintReport,
    path: &'a Path,
    section: String,
    name: &'a str,
}

impl SectionLinter<'_> {
    /// Records an error with its position in the file.
    fn error(&mut self, error: FieldError) {
        let SectionLinter { report, path, section, name } = self;
        let section = section.clone();
        let name = name.to_owned();
        let text = crate::files::read(&path).unwrap_or_default();
        let message =
            ConfigError { included: None, section, name, error }.render(&text, base_dir(path));
        report.errors.push(format!("{}: {message}", path.display()));
    }

    /// Returns the section's name for messages.
    fn location(&self) -> String {
        match self.name {
            "" => self.section.clone(),
            name => format!("{} ({name})", self.section),
        }
    }
}

impl Config {
    /// Validates a configuration file and the files it references.
    pub fn lint(path: &Path) -> LintReport {
        let mut report = LintReport::default();
        let config = match Config::load(path) {
            Ok(config) => config,
            Err(reason) => {
                report.errors.push(reason);
                return report;
            }
        };
        report.jobs = config.jobs.len();
        report.ignored.clone_from(&config.ignored);
        let mut lint_section = |section: String, name, check: &dyn Fn(&mut SectionLinter<'_>)| {
            check(&mut SectionLinter { report: &mut report, path, section, name });
        };
        lint_section(String::new(), "", &|lint_section| {
            config.rule_files.iter().for_each(|pattern| check_rule_files(pattern, lint_section));
        });
        for (i, job) in config.jobs.iter().enumerate() {
            lint_section(format!("scrape_configs[{i}]"), &job.name, &|lint_section| {
                check_discovery(&job.discovery, lint_section);
                check_targets(job, lint_section);
                http_errors(&job.http).into_iter().for_each(|error| lint_section.error(error));
            });
        }
        for (i, entry) in config.alertmanagers.iter().enumerate() {
            lint_section(format!("alerting.alertmanagers[{i}]"), "", &|lint_section| {
                check_discovery(&entry.discovery, lint_section);
                http_errors(&entry.http).into_iter().for_each(|error| lint_section.error(error));
            });
        }
        for (i, entry) in config.remote_write.iter().enumerate() {
            lint_section(format!("remote_write[{i}]"), &entry.name, &|lint_section| {
                http_errors(&entry.http).into_iter().for_each(|error| lint_section.error(error));
            });
        }
        report
    }
}

/// Validates a job's static targets.
fn check_targets(job: &Job, section: &mut SectionLinter<'_>) {
    let shared = Arc::new(job.clone());
    let groups = job.discovery.iter().filter_map(|d| match d {
        Discovery::Static(groups) => Some(groups),
        _ => None,
    });
    for group in groups.flatten() {
        for address in &group.targets {
            let pairs = group.labels.iter().map(|(n, v)| (&**n, &**v));
            let labels = Labels::new(pairs.chain([("__address__", &**address)]));
            if let Err(reason) = Target::new(&shared, &labels) {
                section.error(
                    FieldError::new("static_configs", &format!("target {address:?}: {reason}"))
                        .with_value(address),
                );
            }
        }
    }
}

/// Validates the rule files that match `pattern`.
fn check_rule_files(pattern: &str, section: &mut SectionLinter<'_>) {
    let files = match glob(pattern) {
        Ok(files) => files,
        Err(reason) => {
            return section.error(FieldError::new("rule_files", &reason).with_value(pattern));
        }
    };
    if files.is_empty() {
        if pattern.contains(['*', '?', '[']) {
            section.report.warnings.push(format!("rule_files: no file matches {pattern}"));
        } else {
            section.error(
                FieldError::new("rule_files", &format!("{pattern} does not exist"))
                    .with_value(pattern),
            );
        }
    }
    for path in files {
        let name = path.display().to_string();
        let text = match crate::files::read(&path) {
            Ok(text) => text,
            Err(e) => {
                section.report.errors.push(format!("{name}: {e}"));
                continue;
            }
        };
        match RuleFile::parse(&text) {
            Ok(file) => {
                let count = file.groups.iter().map(|g| g.rules.len()).sum();
                section.report.rule_files.push((name, count));
            }
            Err(errors) => {
                section.report.errors.extend(errors.iter().map(|e| format!("{name}: {e}")));
            }
        }
    }
}

/// Validates file discovery targets and HTTP discovery client settings.
fn check_discovery(discovery: &[Discovery], section: &mut SectionLinter<'_>) {
    for source in discovery {
        match source {
            Discovery::Http { http, .. } => {
                let errors = http_errors(http).into_iter();
                errors.for_each(|error| section.error(error.within("http_sd_configs")));
            }
            Discovery::File { patterns, .. } => {
                patterns.iter().for_each(|pattern| check_target_files(pattern, section));
            }
            _ => {}
        }
    }
}

fn check_target_files(pattern: &str, section: &mut SectionLinter<'_>) {
    let files = match glob(pattern) {
        Ok(files) => files,
        Err(reason) => {
            return section.error(FieldError::new("file_sd_configs", &reason).with_value(pattern));
        }
    };
    if files.is_empty() {
        let location = section.location();
        let warning = format!("{location}.file_sd_configs: no file matches {pattern}");
        section.report.warnings.push(warning);
    }
    for path in files {
        let text = crate::files::read(&path).map_err(|e| e.to_string());
        if let Err(reason) = text.and_then(|text| parse_target_groups(&text).map(|_| ())) {
            section.report.errors.push(format!("{}: {reason}", path.display()));
        }
    }
}

/// Returns the errors in HTTP client settings, such as missing credential files.
fn http_errors(http: &Http) -> Vec<FieldError> {
    let mut files = vec![&http.bearer_token_file];
    if let Some(basic) = &http.basic_auth {
        files.extend([&basic.username_file, &basic.password_file]);
    }
    files.extend(http.authorization.iter().map(|a| &a.credentials_file));
    files.extend(http.oauth2.iter().map(|o| &o.client_secret_file));
    files.extend(http.http_headers.values().flat_map(|h| &h.files));
    let files = files.into_iter().filter(|file| !file.is_empty());
    let missing = files.filter_map(|file| {
        let error = std::fs::metadata(file).err()?;
        Some(FieldError::verbatim("", &format!("{file}: {error}")).with_value(file))
    });
    missing.chain(client_error(http)).collect()
}

/// Returns the error from building the HTTP client, located at its proxy or TLS settings.
fn client_error(http: &Http) -> Option<FieldError> {
    let message = Client::new(http).err()?;
    if proxy_rules(&http.proxy).is_err() {
        return Some(FieldError::verbatim("proxy_url", &message));
    }
    let tls = &http.tls_config;
    let files = [&tls.ca_file, &tls.cert_file, &tls.key_file];
    let missing = files.into_iter().find(|file| !file.is_empty() && !Path::new(file).exists());
    Some(FieldError {
        value: missing.map(|file| file.as_str().into()),
        ..FieldError::verbatim("tls_config", &message)
    })
}
