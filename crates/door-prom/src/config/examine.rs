//! Offline validation of a configuration file and the files it references.

use super::check::Mistake;
use super::{Config, Discovery, Job, folder, groups};
use crate::client::Client;
use crate::discovery::glob;
use crate::targets::Target;
use std::path::Path;
use std::sync::Arc;
use synod_prom_yaml::Http;
use synod_promql::Labels;
use synod_rules::RuleFile;

/// The result of validating a configuration file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Findings {
    /// Errors, each with its file, position and field.
    pub wrong: Vec<String>,
    /// Valid fields that Synod ignores.
    pub ignored: Vec<String>,
    /// Warnings about likely mistakes.
    pub doubtful: Vec<String>,
    /// Number of scrape jobs.
    pub jobs: usize,
    /// Referenced rule files, each with its number of rules.
    pub rule_files: Vec<(String, usize)>,
}

/// The section of the file being validated.
struct Part<'a> {
    findings: &'a mut Findings,
    path: &'a Path,
    section: String,
    name: &'a str,
}

impl Part<'_> {
    /// Records an error with its position in the file.
    fn wrong(&mut self, why: String) {
        let Part { findings, path, section, name } = self;
        let (section, name) = (section.clone(), name.to_owned());
        let text = crate::files::read(&path).unwrap_or_default();
        let told = Mistake { other: None, section, name, why }.told(&text, folder(path));
        findings.wrong.push(format!("{}: {told}", path.display()));
    }

    /// Returns the section's name for messages.
    fn place(&self) -> String {
        match self.name {
            "" => self.section.clone(),
            name => format!("{} ({name})", self.section),
        }
    }
}

impl Config {
    /// Validates a configuration file and the files it references.
    pub fn examine(path: &Path) -> Findings {
        let mut findings = Findings::default();
        let config = match Config::load(path) {
            Ok(config) => config,
            Err(why) => {
                findings.wrong.push(why);
                return findings;
            }
        };
        findings.jobs = config.jobs.len();
        findings.ignored.clone_from(&config.ignored);
        let mut part = |section: String, name, look: &dyn Fn(&mut Part<'_>)| {
            look(&mut Part { findings: &mut findings, path, section, name });
        };
        part(String::new(), "", &|part| {
            config.rule_files.iter().for_each(|pattern| rule_files(pattern, part));
        });
        for (i, job) in config.jobs.iter().enumerate() {
            part(format!("scrape_configs[{i}]"), &job.name, &|part| {
                found(&job.discovery, part);
                targets(job, part);
                requests(&job.http).into_iter().for_each(|why| part.wrong(why));
            });
        }
        for (i, one) in config.alertmanagers.iter().enumerate() {
            part(format!("alerting.alertmanagers[{i}]"), "", &|part| {
                found(&one.discovery, part);
                requests(&one.http).into_iter().for_each(|why| part.wrong(why));
            });
        }
        for (i, one) in config.remote_write.iter().enumerate() {
            part(format!("remote_write[{i}]"), &one.name, &|part| {
                requests(&one.http).into_iter().for_each(|why| part.wrong(why));
            });
        }
        findings
    }
}

/// Validates a job's static targets.
fn targets(job: &Job, part: &mut Part<'_>) {
    let shared = Arc::new(job.clone());
    let groups = job.discovery.iter().filter_map(|d| match d {
        Discovery::Static(groups) => Some(groups),
        _ => None,
    });
    for group in groups.flatten() {
        for address in &group.targets {
            let pairs = group.labels.iter().map(|(n, v)| (&**n, &**v));
            let labels = Labels::new(pairs.chain([("__address__", &**address)]));
            if let Err(why) = Target::new(&shared, &labels) {
                part.wrong(format!("static_configs: target {address:?}: {why}"));
            }
        }
    }
}

/// Validates the rule files that match `pattern`.
fn rule_files(pattern: &str, part: &mut Part<'_>) {
    let files = match glob(pattern) {
        Ok(files) => files,
        Err(why) => return part.wrong(format!("rule_files: {why}")),
    };
    if files.is_empty() {
        match pattern.contains(['*', '?', '[']) {
            true => {
                part.findings.doubtful.push(format!("rule_files: no file is named {pattern}"));
            }
            false => part.wrong(format!("rule_files: {pattern} is not there")),
        }
    }
    for path in files {
        let name = path.display().to_string();
        let text = match crate::files::read(&path) {
            Ok(text) => text,
            Err(e) => {
                part.findings.wrong.push(format!("{name}: {e}"));
                continue;
            }
        };
        match RuleFile::parse(&text) {
            Ok(file) => {
                let count = file.groups.iter().map(|g| g.rules.len()).sum();
                part.findings.rule_files.push((name, count));
            }
            Err(errors) => {
                part.findings.wrong.extend(errors.iter().map(|e| format!("{name}: {e}")));
            }
        }
    }
}

/// Validates file discovery targets and HTTP discovery client settings.
fn found(discovery: &[Discovery], part: &mut Part<'_>) {
    for one in discovery {
        match one {
            Discovery::Http { http, .. } => {
                let wrong = requests(http).into_iter();
                wrong.for_each(|why| part.wrong(format!("http_sd_configs: {why}")));
            }
            Discovery::File { patterns, .. } => {
                patterns.iter().for_each(|pattern| target_files(pattern, part));
            }
            _ => {}
        }
    }
}

fn target_files(pattern: &str, part: &mut Part<'_>) {
    let files = match glob(pattern) {
        Ok(files) => files,
        Err(why) => return part.wrong(format!("file_sd_configs: {why}")),
    };
    if files.is_empty() {
        let place = part.place();
        let doubt = format!("{place}.file_sd_configs: no file is named {pattern}");
        part.findings.doubtful.push(doubt);
    }
    for path in files {
        let text = crate::files::read(&path).map_err(|e| e.to_string());
        if let Err(why) = text.and_then(|text| groups(&text).map(|_| ())) {
            part.findings.wrong.push(format!("{}: {why}", path.display()));
        }
    }
}

/// Returns the errors in HTTP client settings, such as missing credential files.
fn requests(http: &Http) -> Vec<String> {
    let mut files = vec![&http.bearer_token_file];
    if let Some(basic) = &http.basic_auth {
        files.extend([&basic.username_file, &basic.password_file]);
    }
    files.extend(http.authorization.iter().map(|a| &a.credentials_file));
    files.extend(http.oauth2.iter().map(|o| &o.client_secret_file));
    files.extend(http.http_headers.values().flat_map(|h| &h.files));
    let files = files.into_iter().filter(|file| !file.is_empty());
    let missing =
        files.filter_map(|file| Some(format!("{file}: {}", std::fs::metadata(file).err()?)));
    missing.chain(Client::new(http).err()).collect()
}
