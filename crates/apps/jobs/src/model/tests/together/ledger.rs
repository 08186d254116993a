//! The checks of data: a volume has one writer, and loses no acknowledged write unless a user accepts that.

use super::application::MAX_LOSS_MS;
use super::bugs::Bug;
use super::machine::{Data, Health};
use super::remedies::Symptom;
use super::world::World;
use super::{Checked, Rule, ensure};
use crate::model::volumes::orphans::is_assigned;
use crate::model::volumes::placement::check_one_node;
use crate::{VolumeId, VolumeKey, VolumeRecord};
use std::collections::BTreeMap;
use synod_jobs_rules::standby::failover::LEASE_MS;

/// A user's permission for one operation to drop a volume's later writes, once.
#[derive(Clone)]
pub struct Consent {
    pub operation: String,
    pub volume: VolumeKey,
    pub since_ms: u64,
}

#[derive(Clone)]
struct Account {
    record: VolumeRecord,
    id: VolumeId,
    acknowledged: Data,
    is_destroyed: bool,
}

#[derive(Clone, Default)]
pub struct Ledger {
    pub consents: Vec<Consent>,
    /// The sequences whose own switch was committed.
    pub switches: Vec<u64>,
    /// The versions of `web` that the last rollback with data has undone.
    pub undone_versions: std::ops::Range<u64>,
    accounts: BTreeMap<VolumeKey, Account>,
    /// The replaced directories that have dropped writes, which only a user may delete.
    orphans: Vec<(String, VolumeId)>,
}

impl Ledger {
    pub fn acknowledged(&self, key: &VolumeKey) -> &[u64] {
        self.accounts.get(key).map_or(&[], |account| &account.acknowledged)
    }

    /// Notes which directory a volume has, and which writes its user expects there.
    pub fn reset(&mut self, key: &VolumeKey, record: &VolumeRecord, acknowledged: Data) {
        let id = VolumeId::new(key, record);
        let account = Account { record: record.clone(), id, acknowledged, is_destroyed: false };
        self.accounts.insert(key.clone(), account);
    }

    pub fn note_loss_of_all_disks(&mut self) {
        self.accounts.values_mut().for_each(|account| account.is_destroyed = true);
        self.orphans.clear();
        self.consents.clear();
        self.undone_versions = Default::default();
    }
}

impl World {
    /// Lets each process that clients can reach acknowledge a write.
    pub fn serve(&mut self) -> Checked {
        let now_ms = self.now_ms;
        let counts_from_answer = self.bug == Some(Bug::LeaseCountsFromAnswer);
        let admits_visitors = self.bug == Some(Bug::AdmitsVisitors);

        for machine in self.machines.values_mut().filter(|machine| machine.health != Health::Frozen)
        {
            for process in machine.processes.values_mut() {
                if let Some(sent_ms) = process.renewal_ms.take()
                    && let Some(lease_ms) = &mut process.lease_ms
                {
                    *lease_ms = LEASE_MS + if counts_from_answer { now_ms } else { sent_ms };
                }
                if !process.is_serving
                    || process.is_closed && !admits_visitors
                    || process.symptom == Some(Symptom::Hang)
                    || process.outcome.is_some()
                    || process.lease_ms.is_some_and(|ms| ms <= now_ms)
                {
                    continue;
                }

                for id in &process.directories {
                    let account = self.ledger.accounts.get_mut(&id.key()).unwrap();
                    let is_current = account.id == *id && account.record.node == machine.name;
                    ensure(is_current, Rule::OneWriter, || {
                        format!("{} writes to the replaced {}", machine.name, id.dir_name())
                    })?;

                    account.acknowledged.push(now_ms);
                    machine.disk.entry(id.clone()).and_modify(|data| data.push(now_ms));
                }
            }
        }
        Ok(())
    }

    /// Compares the directory that each volume's record names with what was acknowledged.
    pub fn check_volumes(&mut self) -> Checked {
        let is_undone = self
            .web_version()
            .is_some_and(|version| self.ledger.undone_versions.contains(&version));
        ensure(!is_undone, Rule::RightCode, || "web has later code than its data".into())?;

        let mut switched = Vec::new();
        for (key, stored) in &self.store.view.volumes {
            let record = &stored.record;
            match self.ledger.accounts.get(key) {
                // It has no clients until its load has succeeded.
                _ if self.store.view.pending_loads.contains_key(key) => {}
                Some(Account { id, acknowledged, is_destroyed, record: known })
                    if id.created_ms == record.created_ms && known.node == record.node =>
                {
                    let is_intact = self.machines[&record.node].disk.get(id) == Some(acknowledged);
                    ensure(is_intact || *is_destroyed, Rule::NoLoss, || {
                        format!("{} was deleted or overwritten", id.dir_name())
                    })?;
                }
                _ => switched.extend(record.initialized.then(|| (key.clone(), record.clone()))),
            }
        }
        switched.into_iter().try_for_each(|(key, record)| self.check_switch(key, record))?;

        self.ledger.orphans.iter().try_for_each(|(node, id)| {
            let is_kept = self.machines[node].disk.contains_key(id);
            ensure(
                is_kept && !is_assigned(&self.store.view.volumes, node, id),
                Rule::NoLoss,
                || format!("the orphan {} was deleted or used again", id.dir_name()),
            )
        })
    }

    fn check_switch(&mut self, key: VolumeKey, record: VolumeRecord) -> Checked {
        let id = VolumeId::new(&key, &record);
        let name = format!("{} on {}", id.dir_name(), record.node);
        self.trace(format_args!("switched to {name}"));

        let view = &self.store.view;
        let is_together =
            view.jobs.values().all(|job| check_one_node(&view.volumes, &job.record.job).is_ok());
        ensure(is_together, Rule::NoLoss, || format!("{name} has left its group"))?;

        let data = self.machines[&record.node].disk.get(&id).cloned();
        ensure(data.is_some() && !record.removing, Rule::NoLoss, || format!("{name} is missing"))?;
        let new = Account { record, id, acknowledged: data.unwrap(), is_destroyed: false };
        let Some(old) = self.ledger.accounts.insert(key.clone(), new.clone()) else {
            return Ok(());
        };

        let node = &new.record.node;
        let is_welcome = *node == old.record.node || !self.store.view.drains.contains_key(node);
        ensure(is_welcome, Rule::Progress, || format!("{name} undoes a drain"))?;

        let mut lost = old.acknowledged;
        lost.retain(|ms| new.acknowledged.binary_search(ms).is_err());
        let failover = new.record.last_failover.as_ref();
        let is_accepted = match failover.filter(|_| failover != old.record.last_failover.as_ref()) {
            Some(told) => {
                let end_ms = told.fenced_ms.min(told.copied_ms + MAX_LOSS_MS);
                (&told.from, told.orphan_ms) == (&old.record.node, old.id.created_ms)
                    && lost.iter().all(|ms| (told.copied_ms..=end_ms).contains(ms))
            }
            None => self.use_consent(&old.record.node, &old.id, &lost) || lost.is_empty(),
        };

        if !lost.is_empty() && !old.is_destroyed {
            self.ledger.orphans.push((old.record.node, old.id));
        }
        ensure(is_accepted, Rule::NoLoss, || format!("{name} lacks the writes of {lost:?}"))
    }

    fn use_consent(&mut self, node: &str, replaced: &VolumeId, lost: &[u64]) -> bool {
        let found = self.ledger.consents.iter().position(|consent| {
            consent.volume == replaced.key()
                && self.queue.is_running(&consent.operation)
                && lost.iter().all(|ms| *ms >= consent.since_ms)
        });
        let Some(position) = found else { return false };
        self.ledger.consents.remove(position);

        // Nothing can stop an instance without a fence on a lost machine, so the manual asks the user to.
        let machine = self.machine(node);
        if !machine.is_up() {
            machine.processes.retain(|_, process| {
                process.lease_ms.is_some() || !process.directories.contains(replaced)
            });
        }
        true
    }
}
