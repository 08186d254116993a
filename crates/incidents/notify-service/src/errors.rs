//! The records of logged errors, which the leader writes, and the errors that users ignore.
//!
//! | key below `synod/keyring/incident/` | content |
//! |---|---|
//! | `error/SERVICE/ID` | an [`ErrorRecord`] |
//! | `ignored/SERVICE/ID` | nothing. It exists only together with that record |

use crate::Service;
use crate::findings::Observation;
use crate::routes::{Refusal, audit, conflict, parse};
use crate::store::{ERRORS, Store};
use http::StatusCode;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use synod_diagnose::IGNORED_ERRORS;
use synod_http::{Caller, Request};
use synod_jobs::logs::ErrorExample;
use synod_jobs::now_ms;
use synod_kv_coordination::txn::{change_if, delete, key_exists, put, single_key};
use synod_kv_coordination::{AuthAction, RequiredAccess, prefix_range};
use synod_kv_services::Result;
use synod_kv_state::{Command, KeyPermission, Op};
use synod_notify::api::{ErrorInfo, IgnoreRequest};
use synod_notify::{ErrorRecord, ErrorSighting, ErrorState, OpenIncident};

const INTERVAL: Duration = Duration::from_secs(10);
const SWEEP_INTERVAL: Duration = Duration::from_secs(3_600);
/// Maximum records of one service. The one that was seen longest ago makes room.
const SERVICE_RECORDS_MAX: usize = 200;
/// About the most keys that one round changes.
const CHANGES_MAX: usize = 40;
/// How long after its start an incident explains new errors, and how long an announcement is a finding.
const RECENT_MS: u64 = 600_000;
/// How long after its last occurrence an error without a cause passes on its state. It covers a nightly
/// job after an upgrade. A cause that appears later is new.
const INHERITANCE_MS: u64 = 26 * 3_600_000;

fn record_key(name: &str) -> String {
    ERRORS.key(name)
}

fn ignored_key(name: &str) -> String {
    format!("{IGNORED_ERRORS}{name}")
}

fn forget(name: &str) -> [Op; 2] {
    [record_key(name), ignored_key(name)].map(|key| delete(single_key(key)))
}

/// Errors by `SERVICE/ID`.
struct Records {
    records: BTreeMap<String, ErrorRecord>,
    ignored: BTreeSet<String>,
    unreadable: BTreeSet<String>,
}

impl Store {
    /// Reads the errors whose `SERVICE/ID` has a prefix.
    fn errors(&self, prefix: &str) -> Result<Records> {
        let listing = self.list(&ERRORS, prefix)?;
        let marks = self.page(&prefix_range(ignored_key(prefix).as_bytes()))?;
        let name = |key: &[u8]| String::from_utf8_lossy(&key[IGNORED_ERRORS.len()..]).into_owned();

        Ok(Records {
            records: listing.present.into_iter().collect(),
            ignored: marks.iter().map(|kv| name(&kv.key)).collect(),
            unreadable: listing.unreadable.into_iter().map(|(name, _)| name).collect(),
        })
    }
}

/// The leader's work on the records.
pub(crate) struct ErrorKeeper {
    due: Instant,
    sweep_due: Instant,
    /// The errors that are being announced.
    pub news: Vec<(ErrorExample, ErrorRecord)>,
}

impl ErrorKeeper {
    pub fn new() -> ErrorKeeper {
        ErrorKeeper { due: Instant::now(), sweep_due: Instant::now(), news: Vec::new() }
    }

    /// Records the recent errors, if that is due.
    pub async fn update(
        &mut self,
        service: &Service,
        observation: &Observation,
        incidents: &[OpenIncident],
    ) -> Result<()> {
        if Instant::now() < self.due {
            return Ok(());
        }
        self.due = Instant::now() + INTERVAL;
        let mut recent = BTreeMap::<String, BTreeMap<String, _>>::new();
        for (example, is_exception) in (service.config.errors)() {
            if example.id.len() == 8 && example.id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
                let own = recent.entry(example.service.clone()).or_default();
                own.insert(format!("{}/{}", example.service, example.id), (example, is_exception));
            }
        }
        let mut changes = Vec::new();
        let mut news = Vec::new();
        let now_ms = observation.now_ms;
        for (job, errors) in recent {
            let Some(stored) = observation.jobs.jobs.get(&job) else { continue };
            let application = stored.record.job.application_name();
            let is_explained = incidents.iter().any(|OpenIncident { finding, .. }| {
                (finding.application == application || finding.key.starts_with("node/"))
                    && !finding.is_event
                    && now_ms < finding.since_ms + RECENT_MS
            });
            let Records { mut records, ignored, unreadable } =
                service.store.errors(&format!("{job}/"))?;
            for (name, (example, is_exception)) in errors.clone() {
                if unreadable.contains(&name) {
                    continue;
                }

                let before = records.get(&name).cloned();
                // A group that its deepest cause sets apart starts in the state of the undivided one.
                let outer = example.outer_id.as_ref().map(|id| format!("{job}/{id}"));
                let outer = outer.filter(|_| before.is_none());
                let inherited = outer.as_ref().and_then(|outer| records.get(outer));
                let inherited = inherited.filter(|one| {
                    one.application == application && now_ms < one.last_ms + INHERITANCE_MS
                });
                let inherits_ignore =
                    inherited.is_some() && outer.is_some_and(|outer| ignored.contains(&outer));
                let is_notable = is_exception && !inherits_ignore && !ignored.contains(&name);
                let sighting = ErrorSighting { application, is_notable, is_explained };
                let past = before.as_ref().or(inherited);
                let record = ErrorRecord::advance(past, sighting, records.values(), now_ms);
                if before.as_ref() != Some(&record) {
                    if changes.len() >= CHANGES_MAX {
                        continue;
                    }
                    if before.is_none() && records.len() >= SERVICE_RECORDS_MAX {
                        let spare = records.iter().filter(|(name, _)| {
                            !ignored.contains(*name) && !errors.contains_key(*name)
                        });
                        let oldest = spare.min_by_key(|(_, one)| one.last_ms);
                        let Some(oldest) = oldest.map(|(name, _)| name.clone()) else { continue };
                        changes.extend(forget(&oldest));
                        records.remove(&oldest);
                    }
                    if before.is_some_and(|one| one.application != application) {
                        changes.push(delete(single_key(ignored_key(&name))));
                    }
                    changes.extend(inherits_ignore.then(|| put(ignored_key(&name), "", 0)));
                    changes.push(put(record_key(&name), json!(record).to_string(), 0));
                    records.insert(name, record.clone());
                }
                let is_news = record.announced_ms.is_some_and(|ms| now_ms < ms + RECENT_MS);
                news.extend(is_news.then_some((example, record)));
            }
        }
        if changes.is_empty() && Instant::now() >= self.sweep_due {
            changes = expired(&service.store, observation)?;
            if changes.is_empty() {
                self.sweep_due = Instant::now() + SWEEP_INTERVAL;
            }
        }
        if !changes.is_empty() {
            service.store.0.commit(&Command::Txn(change_if(Vec::new(), changes))).await?;
        }
        self.news = news;
        Ok(())
    }
}

/// Returns the deletions of the next expired records. An ignored error lasts as long as its service.
fn expired(store: &Store, Observation { jobs, now_ms, .. }: &Observation) -> Result<Vec<Op>> {
    let Records { records, ignored, .. } = store.errors("")?;
    let now_ms = now_ms.saturating_sub(synod_clock::jump_ms(synod_clock::PROBATION_MAX_MS));
    let expired = records.iter().filter(|(name, record)| {
        let job = name.rsplit_once('/').map_or("", |(job, _)| job);
        let has_service = jobs.jobs.contains_key(job) || jobs.is_frozen(job);
        !(has_service && ignored.contains(*name)) && record.has_expired(has_service, now_ms)
    });
    Ok(expired.take(CHANGES_MAX).flat_map(|(name, _)| forget(name)).collect())
}

impl Service {
    fn may(&self, caller: &Caller, application: &str, permission: KeyPermission) -> bool {
        let all = match permission {
            KeyPermission::Read => RequiredAccess::READ_JOBS,
            _ => RequiredAccess::WRITE_JOBS,
        };
        self.allows(caller, AuthAction::Call(all)) || self.is_team(caller, application, permission)
    }

    pub(crate) async fn list_errors(&self, caller: &Caller) -> std::result::Result<Value, Refusal> {
        self.store.0.barrier().await?;
        let Records { records, ignored, .. } = self.store.errors("")?;
        let mut rights = BTreeMap::new();
        let shown = records.iter().filter_map(|(name, record)| {
            let may_read = || self.may(caller, &record.application, KeyPermission::Read);
            let may_read = *rights.entry(record.application.clone()).or_insert_with(may_read);
            let (service, id) = name.rsplit_once('/').filter(|_| may_read)?;
            let state =
                if ignored.contains(name) { ErrorState::Ignored } else { record.state(now_ms()) };
            let first_ms = record.first_ms;
            Some(ErrorInfo { service: service.into(), id: id.into(), state, first_ms })
        });
        Ok(json!(Vec::from_iter(shown)))
    }

    pub(crate) async fn ignore_error(
        &self,
        request: Request,
        caller: &Caller,
    ) -> std::result::Result<Value, Refusal> {
        let IgnoreRequest { service, id, is_ignored } = parse(request).await?;
        let name = format!("{service}/{id}");
        self.store.0.barrier().await?;
        let stored = self.store.page(&single_key(record_key(&name)))?.pop();
        let record = stored.and_then(|kv| synod_facts::if_readable::<ErrorRecord>(&kv.value));
        if !record.is_some_and(|one| self.may(caller, &one.application, KeyPermission::Write)) {
            let reason = "there is no such error in a service that you may change";
            return Err(Refusal(StatusCode::FORBIDDEN, reason.into()));
        }
        let change = match is_ignored {
            true => put(ignored_key(&name), "", 0),
            false => delete(single_key(ignored_key(&name))),
        };
        if !self.store.commit(key_exists(record_key(&name)), vec![change]).await? {
            return Err(conflict("the error has just expired".into()));
        }
        audit(caller, if is_ignored { "ErrorIgnore" } else { "ErrorUnignore" }, &name);
        Ok(json!({ "service": service, "id": id, "is_ignored": is_ignored }))
    }
}
