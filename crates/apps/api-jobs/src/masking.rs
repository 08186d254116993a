//! Masks what this node serves, for a caller who asks for that.
//!
//! **Invariants**
//! - Only stored text is masked, and only with the secrets of its own application. Refusals, which
//!   may repeat the request, are not.
//! - A pattern is matched against masked lines only.

use crate::service::{JobApi, parse};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use synod_http::Caller;
use synod_jobs::JobError;
use synod_jobs::api::{ReadResponse, ReleasesRequest};
use synod_jobs::logs::{LogFilter, LogPage, LoggedError, Matches, group_errors, parse_run};
use synod_jobs::masking::MaskedLogs;
use synod_jobs::model::state::keys;
use synod_jobs_secrets::{KnownSecrets, mask_prose};
use synod_masking::{mask, mask_line};

impl JobApi {
    async fn with_secrets(
        &self,
        work: impl FnOnce(&KnownSecrets) -> Result<Value, String> + Send + 'static,
    ) -> Result<Value, JobError> {
        let secrets = self.secrets.clone();
        let done =
            synod_task::spawn_blocking(move || secrets.current().and_then(|known| work(&known)));
        done.await.unwrap_or_else(|e| Err(e.to_string())).map_err(JobError::Invalid)
    }

    pub(super) async fn masked_read(
        &self,
        request: Value,
        caller: &Caller,
    ) -> Result<Value, JobError> {
        let response = self.read(parse(request)?, caller).await?;
        self.with_secrets(move |known| mask_records(response, known)).await
    }

    pub(super) async fn masked_releases(
        &self,
        request: Value,
        caller: &Caller,
    ) -> Result<Value, JobError> {
        let request: ReleasesRequest = parse(request)?;
        let application = request.application.clone();
        let mut releases = json!(self.releases(request, caller).await?);

        let masked = self.with_secrets(move |known| {
            for release in releases.as_array_mut().into_iter().flatten() {
                mask_prose(release, &known.of_application(&application)?);
            }
            Ok(releases)
        });
        masked.await
    }

    pub(super) async fn masked_history(
        &self,
        request: Value,
        caller: &Caller,
    ) -> Result<Value, JobError> {
        let mut page = self.history(parse(request)?, caller).await?;

        let masked = self.with_secrets(move |known| {
            for entry in page["entries"].as_array_mut().into_iter().flatten() {
                let application = entry["application"].as_str().ok_or("an entry has no owner")?;
                let secrets = known.of_application(application)?;
                mask_prose(entry, &secrets);
            }
            Ok(page)
        });
        masked.await
    }
}

/// Masks the records of jobs and tasks, which quote failed runs and health checks.
fn mask_records(mut response: ReadResponse, known: &KnownSecrets) -> Result<Value, String> {
    for entry in &mut response.entries {
        let name = entry.key.strip_prefix(keys::JOBS).or(entry.key.strip_prefix(keys::TASKS));
        let Some(job) = name.and_then(|name| name.split('/').next()) else { continue };
        // An unreadable job is served without its value.
        let Some(text) = entry.value.as_mut().filter(|text| !text.is_empty()) else { continue };

        let mut record = text.parse::<Value>().map_err(|e| format!("{job}: {e}"))?;
        mask_prose(&mut record, &known.of_job(job)?);
        *text = record.to_string();
    }
    Ok(json!(response))
}

/// Returns the search whose result [`mask_logs`] needs. Nothing in it depends on the pattern's text.
pub(crate) fn without_pattern(filter: &LogFilter) -> LogFilter {
    let tail = filter.tail.filter(|_| filter.grep.is_none());
    LogFilter { grep: None, tail, ..filter.clone() }
}

fn job_of(run: &str) -> &str {
    parse_run(run).map_or(run, |(log, _)| crate::log_archive::job_of(log))
}

pub(crate) fn mask_logs(
    found: LogPage,
    warnings: BTreeSet<String>,
    filter: &LogFilter,
    known: &KnownSecrets,
) -> Result<MaskedLogs, String> {
    let mut matches = Matches::new(filter);
    let mut errors = Vec::new();

    if filter.errors_only {
        // Grouping comes first, so that the IDs are those of the incidents.
        errors = group_errors(found.lines, filter.earliest_ms(), |run| job_of(run).to_owned());
        for group in &mut errors {
            let secrets = known.of_job(&group.service)?;
            let LoggedError { message, location, text, cause, .. } = &mut group.latest;
            for quote in [message, location, text, cause] {
                *quote = mask(quote, &secrets);
            }
        }
    } else {
        for mut line in found.lines {
            line.text = mask_line(&line.text, &known.of_job(job_of(&line.run))?);
            matches.add(line);
        }
    }

    let mut page = matches.into_page();
    page.truncated |= found.truncated && filter.tail != Some(page.lines.len());
    Ok(MaskedLogs { page, errors, warnings })
}
