//! Masks an answer with the secrets that the caller can read, which covers what the cluster has not
//! masked. This runs in a process for each call, so it finds the cluster as the command did, and knows
//! the secrets of that moment.

use crate::answer::Answer;
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use synod_cli_base::{CliResult, access};
use synod_jobs_client::JobClient;
use synod_jobs_records::Job;
use synod_jobs_records::releases::version_directory;
use synod_masking::{Secrets, mask};

const READS_AT_ONCE: usize = 16;
const READ_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Default)]
struct Application {
    secrets: Secrets,
    jobs: BTreeSet<String>,
    files: BTreeSet<String>,
    /// A version that was rolled back is not stored, and may have used any secret.
    has_failed_version: bool,
}

impl Application {
    fn add(&mut self, job: &Job) {
        self.jobs.insert(job.name.clone());
        self.secrets.add_command(&job.command);
        for (name, value) in &job.env {
            self.secrets.add_variable(name, value);
        }
        self.files.extend(job.files_to_mask());
    }

    /// Reads all that it can, and returns the last failure.
    async fn read_files(&mut self, name: &str, client: &synod_client::Client) -> CliResult {
        let mut result = Ok(());
        if self.has_failed_version {
            for directory in [format!("{name}/secrets"), version_directory(name)] {
                match client.list_uncached(&directory).await {
                    Ok(all) => {
                        self.files.extend(all.iter().map(|one| format!("{directory}/{one}")))
                    }
                    Err(e) => result = Err(e),
                }
            }
        }
        let reads = self.files.iter().map(|path| client.read_uncached(path));
        let mut reads = stream::iter(reads).buffer_unordered(READS_AT_ONCE);
        while let Some(read) = reads.next().await {
            match read {
                Ok(found) => self.secrets.add(&String::from_utf8_lossy(&found.unwrap_or_default())),
                Err(e) => result = Err(e),
            }
        }
        for job in &self.jobs {
            self.secrets.exempt(job);
        }
        result.map_err(|e| format!("{name}: {e}"))
    }
}

/// Adds the applications that the caller sees. Returns why some of their files cannot be read, if so.
async fn collect(
    endpoints: &[String],
    found: &mut BTreeMap<String, Application>,
) -> CliResult<Option<String>> {
    let client = access::connect(endpoints).await?;
    let jobs = JobClient::new(client.clone());
    let mut next = Some(String::new());
    while let Some(after) = next {
        let (view, last) = jobs.page(after, None, false).await.map_err(|e| e.to_string())?;
        for record in view.jobs.values().map(|stored| &stored.record) {
            let application = found.entry(record.job.application_name().to_owned()).or_default();
            application.has_failed_version |= record.rollout.failed.is_some();
            record.specs().for_each(|job| application.add(job));
        }
        next = last;
    }
    let mut result = Ok(());
    for (name, application) in found {
        result = application.read_files(name, &client).await.and(result);
    }
    Ok(result.err())
}

/// Masks each string by itself, because JSON's escapes would hide a secret.
fn mask_strings(value: &mut Value, known: &[&Secrets]) {
    match value {
        Value::String(text) => *text = mask(text, known),
        Value::Array(items) => items.iter_mut().for_each(|item| mask_strings(item, known)),
        Value::Object(fields) => fields.values_mut().for_each(|item| mask_strings(item, known)),
        _ => {}
    }
}

/// Reads an answer from stdin, and prints it masked.
pub(crate) async fn filter(endpoints: &[String]) -> CliResult {
    let mut answer: Answer = serde_json::from_reader(std::io::stdin().lock())
        .map_err(|_| "stdin has no answer to mask")?;
    let mut applications = BTreeMap::new();
    let read = async {
        match collect(endpoints, &mut applications).await? {
            Some(reason) if !answer.is_masked_by_cluster => Err(reason),
            _ => Ok::<(), String>(()),
        }
    };
    let read = tokio::time::timeout(READ_TIMEOUT, read).await;
    if let Err(e) = read.unwrap_or_else(|_| Err("the cluster did not answer in time".into())) {
        answer.is_partly_masked = true;
        answer.note(&format!("some secrets cannot be read for masking: {e}"));
    }
    let known = Vec::from_iter(applications.values().map(|one| &one.secrets));
    answer.records.iter_mut().chain(&mut answer.notes).for_each(|one| mask_strings(one, &known));
    println!("{}", json!(answer));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_and_escaped_secrets_are_masked() {
        let mut job = Job::default();
        let mut application = Application::default();
        job.env.insert("API_TOKEN".into(), "open\"sesame".into());
        application.add(&job);
        let mut value = json!({ "lines": ["got open\"sesame", { "text": "password=x" }, 1] });
        mask_strings(&mut value, &[&application.secrets]);
        assert_eq!(value, json!({ "lines": ["got ***", { "text": "password=***" }, 1] }));
    }
}
