//! Masks what this node serves, for a caller who asks for that.
//!
//! **Invariants**
//! - Only stored text is masked, and only with the secrets of its own application. Refusals, which
//!   may repeat the request, are not.
//! - A pattern is matched against masked lines only.

use crate::service::{JobApi, parse};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use synod_jobs::JobError;
use synod_jobs::api::ReadResponse;
use synod_jobs::api::methods::{History, Method, Read, Releases};
use synod_jobs::logs::{LogFilter, LogPage, LoggedError, Matches, group_errors, parse_run};
use synod_jobs::masking::{FIELD, MaskedLogs};
use synod_jobs::model::state::keys;
use synod_jobs_secrets::{KnownSecrets, mask_prose};
use synod_notify::{mask, mask_line};

/// What is to be masked in a response of the job API.
#[derive(PartialEq, Debug)]
pub(crate) enum Masking {
    Records,
    Releases { application: String },
    History,
}

impl Masking {
    /// Removes the field by which a request asks for masking. Fails if the method cannot comply.
    pub fn take_from(request: &mut Value, method: &str) -> Result<Option<Masking>, JobError> {
        let field = request.as_object_mut().and_then(|fields| fields.remove(FIELD));
        if !field.map_or(Ok(false), parse::<bool>)? {
            return Ok(None);
        }

        match method {
            Read::NAME => Ok(Some(Masking::Records)),
            Releases::NAME => {
                Ok(Some(Masking::Releases { application: parse(request["application"].clone())? }))
            }
            History::NAME => Ok(Some(Masking::History)),
            _ => Err(JobError::Invalid(format!("the method {method:?} has no masked response"))),
        }
    }

    fn apply(self, mut response: Value, known: &KnownSecrets) -> Result<Value, String> {
        match self {
            Masking::Records => {
                return mask_records(parse(response).map_err(|e| e.to_string())?, known);
            }
            Masking::Releases { application } => {
                for release in response.as_array_mut().into_iter().flatten() {
                    mask_prose(release, &known.of_application(&application)?);
                }
            }
            Masking::History => {
                for entry in response["entries"].as_array_mut().into_iter().flatten() {
                    let owner = entry["application"].as_str().ok_or("an entry has no owner")?;
                    let secrets = known.of_application(owner)?;
                    mask_prose(entry, &secrets);
                }
            }
        }
        Ok(response)
    }
}

impl JobApi {
    pub(crate) async fn mask(&self, masking: Masking, response: Value) -> Result<Value, JobError> {
        let secrets = self.secrets.clone();
        let done = synod_task::spawn_blocking(move || {
            secrets.current().and_then(|known| masking.apply(response, &known))
        });
        done.await.unwrap_or_else(|e| Err(e.to_string())).map_err(JobError::Invalid)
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

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs::api::methods::Operations;
    use synod_jobs::masking::METHODS;

    #[test]
    fn request_for_masking_is_obeyed_or_refused() {
        let asking = |masked: Value| json!({ "application": "shop", "masked": masked });

        for method in METHODS {
            let mut request = asking(json!(true));
            assert!(Masking::take_from(&mut request, method).unwrap().is_some(), "{method}");
            assert_eq!(request, json!({ "application": "shop" }));

            assert_eq!(Masking::take_from(&mut request, method).unwrap(), None);
            assert!(Masking::take_from(&mut asking(json!("yes")), method).is_err());
        }

        // Its request ignores unknown fields.
        assert!(Masking::take_from(&mut asking(json!(true)), Operations::NAME).is_err());
    }
}
