//! The records of incidents in the keyspace, which the leader writes and any node lists.
//!
//! | key below `synod/keyring/incident/` | content |
//! |---|---|
//! | `open/ID` | an open incident |
//! | `past/END-ID` | one that has ended |
//! | `fence` | nothing. Each write is conditional on its revision, so a deposed leader overwrites nothing |
//!
//! **Invariant**: a record that cannot be decoded is neither overwritten nor deleted. The diagnosis
//! reports it.

use crate::Service;
use crate::routes::{Refusal, invalid};
use crate::store::{OPEN, PAST, Store};
use http::StatusCode;
use serde_json::{Value, json};
use std::sync::Arc;
use synod_diagnose_collector::history::owned_since_ms;
use synod_formats::format_timestamp;
use synod_http::{Caller, Request};
use synod_jobs::now_ms;
use synod_kv_coordination::txn::{between, change_if, delete, mod_revision_eq, put, single_key};
use synod_kv_coordination::{
    AuthAction, JOB_RECORDS, KEYRING, RequiredAccess, SERVICES, prefix_range,
};
use synod_kv_services::{Keyspace, Result};
use synod_kv_state::{Command, KeyPermission, KeyRange, Outcome};
use synod_masking::Erasure;
use synod_metrics::{Counter, Family, Gauge, MetricsPage, counter, gauge};
use synod_notify::api::{IncidentInfo, IncidentState};
use synod_notify::{Ending, Finding, IncidentRecord, Muting, PastIncident, Tracker, expired};

/// Maximum expired records that one write deletes.
const DELETIONS_MAX: usize = 40;

/// The metrics of incidents.
pub const METRICS: &[Family] = &[
    gauge("synod_incidents_open", "Number of open incidents. Only the leader reports it."),
    counter(
        "synod_incident_writes_failed_total",
        "Number of this node's failed attempts to store the records of incidents.",
    ),
];

#[derive(Default)]
pub(crate) struct IncidentMetrics {
    pub open: Gauge,
    pub failed_writes: Counter,
}

impl IncidentMetrics {
    pub fn write(&self, page: &mut MetricsPage, is_leader: bool) {
        page.describe(METRICS);
        page.samples(METRICS[0].name, is_leader.then(|| (String::new(), self.open.get())));
        page.samples(METRICS[1].name, [(String::new(), self.failed_writes.get())]);
    }
}

/// Returns a key below the keyring, where clients cannot write.
pub(crate) fn key(rest: &str) -> String {
    format!("{KEYRING}/incident/{rest}")
}

fn open_key(id: &str) -> String {
    OPEN.key(id)
}

fn past_key(until_ms: u64, id: &str) -> String {
    PAST.key(&format!("{until_ms:020}-{id}"))
}

impl Store {
    fn records(&self, range: &KeyRange) -> Result<Vec<IncidentRecord>> {
        Ok(self.page(range)?.iter().filter_map(|kv| synod_facts::if_readable(&kv.value)).collect())
    }

    /// Fails if the incident with this ID has a record that cannot be read.
    fn check_incident_readable(&self, id: &str) -> Result<()> {
        let mut unreadable = self.list(&OPEN, id)?.unreadable;
        unreadable.extend(self.list(&PAST, "")?.unreadable);

        let suffix = format!("-{id}");
        match unreadable.into_iter().find(|(name, _)| name == id || name.ends_with(&suffix)) {
            Some((_, record)) => Err(record.into()),
            None => Ok(()),
        }
    }

    pub fn open_incidents(&self) -> Result<Vec<IncidentRecord>> {
        self.records(&prefix_range(open_key("").as_bytes()))
    }

    fn past_incidents(&self, since_ms: u64) -> Result<Vec<IncidentRecord>> {
        self.records(&between(past_key(since_ms, ""), prefix_range(PAST.key("").as_bytes()).end))
    }

    /// Returns whether the cluster has jobs, services or incidents. The clients of a cluster that only
    /// stands in for etcd expect no writes but their own.
    pub fn keeps_incidents(&self) -> bool {
        let published = self.0.handle().published();
        [JOB_RECORDS, SERVICES, &key("")].iter().any(|prefix| {
            published.page(&prefix_range(prefix.as_bytes()), 1, 1).is_ok_and(|kvs| !kvs.is_empty())
        })
    }
}

/// Removes the quotes of deleted events from the stored incidents. All members may do so at once.
pub async fn erase_quotes(keyspace: &Keyspace, erasure: &Erasure) -> Result<()> {
    // It cannot write, and the voters have the same records.
    if keyspace.handle().is_learner() {
        return Ok(());
    }

    let store = Store(keyspace.clone());
    let mut is_done = false;

    // An incident that ends meanwhile moves to another key.
    while !std::mem::replace(&mut is_done, true) {
        keyspace.barrier().await?;
        let mut stored = store.page(&prefix_range(open_key("").as_bytes()))?;
        stored.extend(store.page(&prefix_range(PAST.key("").as_bytes()))?);

        for kv in stored {
            if let Some(mut record) = synod_facts::if_readable::<IncidentRecord>(&kv.value)
                && record.erase(erasure)
            {
                let change = put(kv.key.clone(), json!(record).to_string(), 0);
                is_done &=
                    store.commit(mod_revision_eq(kv.key, kv.mod_revision), vec![change]).await?;
            }
        }
    }
    Ok(())
}

/// What the leader knows about the stored records.
pub(crate) struct Archive {
    fence_revision: i64,
    past: Vec<PastIncident>,
}

impl Archive {
    /// Reads the records, and has the tracker continue the open ones. Call it after a barrier.
    pub fn load(store: &Store, tracker: &mut Tracker) -> Result<Archive> {
        // Reading the fence first makes the next write fail if anything changes meanwhile.
        let fence = store.page(&single_key(key("fence")))?.pop();
        let ended = store.past_incidents(0)?;
        ended.iter().for_each(|record| tracker.endings.add(record));
        let past = ended.iter().filter_map(IncidentRecord::as_past).collect();
        tracker.adopt(store.open_incidents()?, now_ms());
        Ok(Archive { fence_revision: fence.map_or(0, |kv| kv.mod_revision), past })
    }

    /// Stores the tracker's changes, and deletes expired records. Returns `false` if the archive is
    /// out of date, and nothing was written.
    pub async fn save(&mut self, store: &Store, tracker: &mut Tracker) -> Result<bool> {
        let records = tracker.unsaved();
        let now_ms = synod_clock::expiry_time_ms(synod_clock::PROBATION_MAX_MS);
        let mut dropped = expired(&self.past, now_ms);
        dropped.retain(|one| records.iter().all(|record| record.id != one.id));
        let dropped: Vec<PastIncident> = dropped.into_iter().take(DELETIONS_MAX).cloned().collect();
        if records.is_empty() && dropped.is_empty() {
            return Ok(true);
        }
        let mut changes = vec![put(key("fence"), "", 0)];
        for record in &records {
            let id = &record.id;
            let json = json!(record).to_string();
            match record.until_ms {
                None => changes.push(put(open_key(id), json, 0)),
                Some(until_ms) => changes.extend([
                    delete(single_key(open_key(id))),
                    put(past_key(until_ms, id), json, 0),
                ]),
            }
        }
        changes
            .extend(dropped.iter().map(|one| delete(single_key(past_key(one.until_ms, &one.id)))));
        let txn = change_if(vec![mod_revision_eq(key("fence"), self.fence_revision)], changes);
        let (outcome, meta) = store.0.commit(&Command::Txn(txn)).await?;
        if !matches!(outcome, Outcome::Txn(result) if result.succeeded) {
            return Ok(false);
        }
        self.fence_revision = meta.revision;
        let ended: Vec<PastIncident> = records.iter().filter_map(IncidentRecord::as_past).collect();
        self.past.retain(|one| !dropped.contains(one) && !ended.contains(one));
        self.past.extend(ended);
        tracker.mark_saved(records);
        Ok(true)
    }
}

/// The rights of a caller that decide what a record shows.
#[derive(Clone, Copy)]
struct Rights {
    sees_cluster: bool,
    reads_jobs: bool,
    reads_series: bool,
    /// Whether it was granted the record's application, and that has not been removed since.
    is_team: bool,
}

/// Returns a record's state, with a sentence if that needs one.
fn state(record: &IncidentRecord) -> (IncidentState, String) {
    let unobserved =
        |ms| format!("no symptom since {}, recovery not observed", format_timestamp(ms));
    let Some(until_ms) = record.until_ms else {
        return match record.quiet_since_ms {
            _ if record.is_unknown => (IncidentState::Unknown, "its signals cannot be read".into()),
            Some(ms) => (IncidentState::Unknown, unobserved(ms)),
            None => (IncidentState::Open, String::new()),
        };
    };
    let has_lapsed = record.worst.may_have_lapsed(until_ms.saturating_sub(record.since_ms));
    match record.ending.or(has_lapsed.then_some(Ending::Unobserved)) {
        Some(Ending::Unobserved) => {
            (IncidentState::Lapsed, format!("closed: {}", unobserved(until_ms)))
        }
        Some(Ending::Removed) => (IncidentState::Resolved, "closed: stopped or removed".into()),
        Some(Ending::Recovered) | None => (IncidentState::Resolved, String::new()),
    }
}

/// Removes every text that was masked with an application's secrets. Whoever can get a guess into a
/// label, a key or a URL would see there whether it is right.
fn outline(mut finding: Finding, may_read: bool) -> Finding {
    // The details are masked with the secrets of all applications, and the rest with those of its own.
    finding.details = vec![synod_diagnose::HIDDEN_OUTPUT.into()];
    if may_read && finding.application.is_empty() && finding.service.is_empty() {
        return finding;
    }

    let title = match may_read && !finding.service.is_empty() {
        true => format!("{}: {}", finding.service, finding.cause),
        false => finding.cause.clone(),
    };
    Finding { title, output: String::new(), remedy: String::new(), ..finding }
}

/// Returns a record as a caller may see it, or `None` if it may not.
fn show(record: IncidentRecord, rights: Rights) -> Option<IncidentInfo> {
    let (state, state_note) = state(&record);
    let IncidentRecord { id, harm, harms, former_harms, since_ms, until_ms, worst, .. } = record;
    let is_alert = harm.starts_with("alert/");
    let may_read = !is_alert || rights.reads_series;
    let finding = match record.team_view {
        _ if rights.sees_cluster && rights.reads_jobs && may_read => worst,
        Some(view) if rights.is_team => view,
        _ if rights.sees_cluster => outline(worst, may_read),
        _ => return None,
    };
    let (state, until_ms, ending) = match finding.is_event {
        true => (IncidentState::Event, Some(since_ms), None),
        false => (state, until_ms, record.ending),
    };
    let others = harms.into_keys().chain(former_harms).filter(|key| *key != harm);
    let Finding {
        cause,
        application,
        service,
        machine,
        origin,
        title,
        details,
        output,
        remedy,
        ..
    } = finding;
    Some(IncidentInfo {
        id,
        state,
        ending,
        state_note,
        since_ms,
        until_ms,
        harms: [harm.clone()].into_iter().chain(others).collect(),
        cause,
        application,
        service,
        machine,
        origin,
        title,
        details,
        output,
        remedy,
        silenced: None,
    })
}

impl Service {
    /// Lists the incidents in this node's replica, which needs no quorum.
    pub(crate) async fn list_incidents(
        self: Arc<Self>,
        request: Request,
        caller: &Caller,
    ) -> std::result::Result<Value, Refusal> {
        let query = request.uri().query().unwrap_or_default();
        let given = |name: &str| {
            query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
        };
        let id = given("id");
        let number = |name: &str, default: u64| {
            given(name)
                .map_or(Ok(default), str::parse)
                .map_err(|_| invalid(format!("{name} is not a number")))
        };
        let since_ms = number("since", 0)?;
        let limit = number("limit", u64::MAX)?;

        let mut shown = self.incidents_since(caller, since_ms, id).await?;
        shown.truncate(limit.try_into().unwrap_or(usize::MAX));
        Ok(json!(shown))
    }

    /// Returns the incidents that had not ended by a time, as the caller may see them, newest first.
    pub(crate) async fn incidents_since(
        self: &Arc<Self>,
        caller: &Caller,
        since_ms: u64,
        id: Option<&str>,
    ) -> std::result::Result<Vec<IncidentInfo>, Refusal> {
        let service = self.clone();
        let read = move || -> Result<_> {
            Ok([service.store.open_incidents()?, service.store.past_incidents(since_ms)?].concat())
        };
        let failed =
            |e: tokio::task::JoinError| Refusal(StatusCode::SERVICE_UNAVAILABLE, e.to_string());
        let mut records = synod_task::spawn_blocking(read).await.map_err(failed)??;
        records.retain(|one| id.is_none_or(|id| one.id == id));
        // An incident that ends between the two reads is in both.
        records.sort_by_key(|one| {
            (std::cmp::Reverse(one.since_ms), one.id.clone(), one.until_ms.is_none())
        });
        records.dedup_by(|a, b| a.id == b.id);
        let [sees_cluster, reads_jobs, reads_series] =
            [RequiredAccess::READ_NODE, RequiredAccess::READ_JOBS, RequiredAccess::READ_SERIES]
                .map(|access| self.allows(caller, AuthAction::Call(access)));
        if let Some(id) = id.filter(|_| sees_cluster && records.is_empty()) {
            let service = self.clone();
            let id = id.to_owned();
            let check = move || service.store.check_incident_readable(&id);
            synod_task::spawn_blocking(check).await.map_err(failed)??;
        }

        let silences = self.store.silences()?;
        let mut tenures = std::collections::BTreeMap::<String, u64>::new();
        let shown = records.into_iter().filter_map(|record| {
            let application = &record.worst.application;
            let look_up = || owned_since_ms(self.store.0.handle(), application);
            let is_team = self.is_team(caller, application, KeyPermission::Read)
                && record.since_ms >= *tenures.entry(application.clone()).or_insert_with(look_up);
            let silenced = Muting::of(&record.worst, &silences, now_ms());

            let info = show(record, Rights { sees_cluster, reads_jobs, reads_series, is_team })?;
            Some(IncidentInfo { silenced: silenced.filter(|_| info.until_ms.is_none()), ..info })
        });
        Ok(shown.filter(|one| one.until_ms.is_none_or(|ms| ms >= since_ms)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_notify::Symptom;

    #[test]
    fn each_caller_sees_only_what_its_rights_allow() {
        let finding = |text: &str| Finding {
            key: "job/shop-web".into(),
            service: "shop-web".into(),
            details: vec![text.into()],
            output: text.into(),
            remedy: text.into(),
            ..Finding::default()
        };
        let (finding, team_view) = (finding("all"), Some(finding("own")));
        let mut tracker = Tracker::default();
        tracker.observe(&[Symptom { finding, team_view, ..Symptom::default() }], |_, _| false, 1);
        let seen = |sees_cluster, reads_jobs, is_team| {
            let rights = Rights { sees_cluster, reads_jobs, reads_series: true, is_team };
            let info = show(tracker.unsaved().remove(0), rights)?;
            Some([info.details.concat(), info.output, info.remedy].join(" "))
        };
        assert_eq!(seen(true, true, false).unwrap(), "all all all");
        assert_eq!(seen(true, false, true).unwrap(), "own own own");
        assert_eq!(seen(false, false, true).unwrap(), "own own own");
        assert_eq!(seen(true, false, false).unwrap().trim_end(), synod_diagnose::HIDDEN_OUTPUT);
        assert_eq!(seen(false, false, false), None);
    }

    #[test]
    fn stranger_cannot_tell_whether_a_guess_was_masked() {
        for (key, application, service) in [
            ("alert/1", "", ""),
            ("alert/1", "shop", "shop-web"),
            ("node/a", "", ""),
            ("job/shop-web", "shop", "shop-web"),
            ("release/shop", "shop", ""),
        ] {
            let seen = |text: &str, reads_jobs: bool| {
                let own = if application.is_empty() { "unmasked" } else { text };
                let finding = Finding {
                    key: key.into(),
                    application: application.into(),
                    service: service.into(),
                    title: own.into(),
                    output: own.into(),
                    remedy: own.into(),
                    details: vec![text.into()],
                    ..Finding::default()
                };
                let mut tracker = Tracker::default();
                tracker.observe(&[Symptom { finding, ..Symptom::default() }], |_, _| false, 1);

                let rights =
                    Rights { sees_cluster: true, reads_jobs, reads_series: true, is_team: false };
                json!(show(tracker.unsaved().remove(0), rights).unwrap())
            };

            assert_eq!(seen("***", false), seen("guess", false), "{key}");
            assert_ne!(seen("***", true), seen("guess", true), "{key}");
        }
    }
}
