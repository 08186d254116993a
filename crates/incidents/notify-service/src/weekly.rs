//! Sends the weekly report to the receivers that ask for it, while this node leads.

use crate::Service;
use crate::masking::mask_finding;
use crate::store::StoredReceiver;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use synod_diagnose::Audience;
use synod_facts::{Record, Table};
use synod_jobs::{JobSnapshot, now_ms};
use synod_jobs_rules::what_if::{DataCopy, LossReport};
use synod_jobs_secrets::{KnownSecrets, list_files, read_file};
use synod_kv_coordination::Principal;
use synod_kv_coordination::txn::{mod_revision_eq, put, single_key};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::access::run_as;
use synod_kv_services::{LeaderJob, Result};
use synod_notify::{Finding, Message, Receiver, WeeklyAttempt, WeeklyReport};

pub(crate) const ATTEMPTS: Table<WeeklyAttempt> = Table::new("synod/keyring/notify/weekly/");
const CHECK_INTERVAL: Duration = Duration::from_secs(20);
/// The week's requests by service and class of status, percent-encoded.
const REQUESTS_QUERY: &str =
    "sum%20by(service,code_class)(increase(synod_service_requests_total%5B7d%5D))";

/// Returns a part of the report about one application, or about all. It may block.
pub type SourceFn<T> = Arc<dyn Fn(Option<&str>) -> Option<T> + Send + Sync>;

/// The sources that only the weekly report needs.
pub struct WeeklySources {
    pub what_if: SourceFn<LossReport>,
    /// See [`WeeklyReport::trials`].
    pub trials: SourceFn<Vec<(String, Option<u64>)>>,
    /// The URL of this node's instant queries, if it has a monitor.
    pub query_url: Option<String>,
}

pub(crate) struct Reporter(pub Arc<Service>);

impl LeaderJob for Reporter {
    const NAME: &'static str = "weekly reports";
    const FIRST_CELL_ONLY: bool = true;

    async fn lead(self: Arc<Self>, _: MemberHandle) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            run_as(Principal::Member, async {
                for stored in self.0.active_receivers().unwrap_or_default() {
                    if let Err(error) = self.send_if_due(&stored).await {
                        tracing::warn!(receiver = stored.name, %error, "cannot record a weekly report");
                    }
                }
            })
            .await;
        }
    }
}

/// Adds up each service's requests, and those with a server error. Other protocols have no status.
fn parse_requests(body: &[u8]) -> Option<BTreeMap<String, (f64, f64)>> {
    let body: Value = serde_json::from_slice(body).ok()?;
    let mut by_service: BTreeMap<String, (f64, f64)> = BTreeMap::new();
    for series in body.pointer("/data/result")?.as_array()? {
        let count: f64 = series["value"][1].as_str()?.parse().ok()?;
        let class = series["metric"]["code_class"].as_str().filter(|class| *class != "other");
        let Some((service, class)) = series["metric"]["service"].as_str().zip(class) else {
            continue;
        };

        let (total, failed) = by_service.entry(service.to_owned()).or_default();
        *total += count;
        *failed += if class == "5xx" { count } else { 0.0 };
    }
    Some(by_service)
}

/// Returns the titles of the incidents and the warnings, without secrets. Blocks.
fn open_problems(
    service: &Service,
    jobs: &JobSnapshot,
    application: Option<&str>,
) -> Option<Vec<String>> {
    let audience = application.map_or_else(Audience::unrestricted, |name| Audience {
        own_jobs: jobs.jobs_of(name).map(|record| record.job.name.clone()).collect(),
        ..Audience::default()
    });
    let diagnosis = (service.config.diagnose)(&audience)?;
    let incidents = diagnosis.incidents.into_iter().map(|incident| incident.summary);
    let warnings = diagnosis.warnings.into_iter().map(|warning| warning.summary);

    let keyspace = &service.store.0;
    let list = |application: &str| list_files(keyspace, application);
    let secrets = KnownSecrets::collect(jobs, list, |path| read_file(keyspace, path));

    // A warning may quote any application that the receiver hears about.
    let mut quoted = jobs.jobs.values().map(|stored| stored.record.job.application_name());
    let is_maskable = |name: &str| secrets.of_application(name).is_ok();
    application.map_or_else(|| quoted.all(is_maskable), is_maskable).then_some(())?;

    let mut finding = Finding {
        application: application.unwrap_or_default().to_owned(),
        details: incidents.chain(warnings).collect(),
        ..Finding::default()
    };
    mask_finding(&secrets, &mut finding, application.is_some());
    Some(finding.details)
}

impl Reporter {
    async fn compose(&self, receiver: &Receiver) -> Option<Message> {
        let config = &self.0.config;
        let requests = match &config.weekly.query_url {
            Some(url) => (config.fetch)(format!("{url}?query={REQUESTS_QUERY}")).await,
            None => None,
        };

        let service = self.0.clone();
        let application = receiver.application.clone();
        let read = move || {
            let jobs = (service.config.jobs)(service.store.0.handle())?;
            let name = application.as_deref();
            let is_own = |job: &String| {
                let owner = jobs.jobs.get(job).map(|stored| stored.record.job.application_name());
                owner.is_some() && (name.is_none() || owner == name)
            };
            let requests = requests.and_then(|body| parse_requests(&body)).map(|all| {
                let own = all.into_iter().filter(|(job, _)| is_own(job));
                own.map(|(job, (total, failed))| (job, total, failed)).collect()
            });

            let sources = &service.config.weekly;
            let losses =
                (sources.what_if)(name).filter(|report| !report.is_incomplete).map(|mut report| {
                    // The message has room for few machines.
                    report.machines.sort_by_key(|loss| {
                        let loses_data =
                            loss.volumes.iter().any(|volume| volume.copy == DataCopy::None);
                        (!loses_data, loss.keeps_quorum, loss.fixes.is_empty())
                    });
                    report.machines.into_iter().map(|loss| (loss.machine, loss.summary)).collect()
                });
            let open = open_problems(&service, &jobs, name);
            let trials = (sources.trials)(name);
            Some(WeeklyReport { application, requests, open, trials, losses })
        };
        Some(synod_task::spawn_blocking(read).await.ok()??.into_message(now_ms()))
    }

    async fn send_if_due(&self, stored: &StoredReceiver) -> Result<()> {
        let Some(receiver) = stored.receiver.as_ref().ok().filter(|receiver| receiver.weekly)
        else {
            return Ok(());
        };
        let store = &self.0.store;
        let key = ATTEMPTS.key(&stored.name);
        let found = store.page(&single_key(key.clone()))?.pop();
        let is_due = match ATTEMPTS.read(&stored.name, found.as_ref().map(|kv| &kv.value[..])) {
            Record::Present(last) => {
                last.receiver_ms != receiver.added_ms || last.is_followed_at(now_ms())
            }
            Record::Absent => true,
            Record::Unreadable(_) => false,
        };
        if !is_due {
            return Ok(());
        }
        let Some(message) = self.compose(receiver).await else { return Ok(()) };

        // Of two nodes that both think that they lead, only one gets to record its attempt.
        let attempt =
            WeeklyAttempt { receiver_ms: receiver.added_ms, at_ms: now_ms(), is_delivered: false };
        let write = |attempt: WeeklyAttempt| vec![put(key.clone(), json!(attempt).to_string(), 0)];
        let unchanged = mod_revision_eq(key.clone(), found.map_or(0, |kv| kv.mod_revision));
        if !store.commit(unchanged, write(attempt)).await? {
            return Ok(());
        }

        if self.0.transport.deliver(&stored.name, receiver, &message).await.is_ok() {
            let delivered = WeeklyAttempt { is_delivered: true, ..attempt };
            store.commit(stored.still_exists(), write(delivered)).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_server_errors_fail_and_an_error_of_the_query_is_unknown() {
        let series = |class: &str, count: &str| json!({ "metric": { "service": "web", "code_class": class }, "value": [1, count] });
        let result =
            [series("2xx", "90"), series("4xx", "6"), series("5xx", "4"), series("other", "50")];
        let body = json!({ "data": { "result": result } }).to_string();

        assert_eq!(
            parse_requests(body.as_bytes()),
            Some([("web".to_owned(), (100.0, 4.0))].into())
        );
        assert_eq!(parse_requests(br#"{"status":"error"}"#), None);
    }
}
