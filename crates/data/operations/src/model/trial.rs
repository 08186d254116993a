//! Finds room for the trial of a backup's copy.
//!
//! **Invariant**: a trial's volumes are marked before they exist, and its job is written only under these
//! marks. So the marks lead to everything that an interrupted trial has left.

use std::collections::{BTreeMap, BTreeSet};
use synod_facts::Change;
use synod_formats::format_bytes;
use synod_jobs_records::state::keys;
use synod_jobs_records::state::records::encode;
use synod_jobs_records::volumes::switch::plan_switch;
use synod_jobs_records::volumes::trial::{
    COUNTED_DISK_MAX, PLANNED_FREE_DIVISOR, check_volume_quota,
};
use synod_jobs_records::{
    Job, JobChange, JobSnapshot, JobWrite, PendingLoad, VolumeId, VolumeKey, VolumeRecord,
};

/// Maximum nodes for which an error says why they have no room.
const REASONS_MAX: usize = 3;

/// What a trial needs on one node.
pub struct TrialNeeds<'a> {
    pub application: &'a str,
    /// The volumes, each with whether it gets files. The others start empty.
    pub volumes: BTreeMap<VolumeKey, bool>,
    /// The jobs, which run one after the other.
    pub jobs: Vec<&'a Job>,
    pub disk_bytes: u64,
}

/// The place of a trial.
#[derive(Debug)]
pub struct TrialSite {
    pub node: String,
    records: BTreeMap<VolumeKey, VolumeRecord>,
    mark: PendingLoad,
}

impl TrialSite {
    /// Returns the directories that get files.
    pub fn copies(&self) -> Vec<VolumeId> {
        let filled = self.records.iter().filter(|(_, record)| record.initialized);
        filled.map(|(key, record)| VolumeId::new(key, record)).collect()
    }

    /// Builds the write that marks the volumes, unless their names are taken.
    pub fn mark(&self) -> JobWrite {
        let mut write = JobWrite::default();
        for (name, number) in self.records.keys() {
            let mark = keys::pending_load(name, *number);
            write.require::<()>(keys::volume(name, *number), None);
            write.require::<()>(mark.clone(), None);
            write.changes.push(Change::Put(mark, encode(&self.mark), 0));
        }
        write
    }

    /// Returns whether the volumes still have this trial's marks.
    pub fn is_marked(&self, view: &JobSnapshot) -> bool {
        let mut marks = self.records.keys().map(|key| view.pending_loads.get(key));
        marks.all(|mark| mark.is_some_and(|mark| mark.record == self.mark))
    }

    fn under_marks(&self, view: &JobSnapshot, mut write: JobWrite) -> Result<JobWrite, String> {
        for key in self.records.keys() {
            write.require(keys::pending_load(&key.0, key.1), view.pending_loads.get(key));
        }
        self.is_marked(view).then_some(write).ok_or_else(|| "its volumes were removed".into())
    }

    /// Builds the write that records the volumes, once the node has their files.
    pub fn record_volumes(&self, view: &JobSnapshot) -> Result<JobWrite, String> {
        let mut write = JobWrite::default();
        for ((name, number), record) in &self.records {
            write.require::<()>(keys::volume(name, *number), None);
            write.changes.push(Change::Put(keys::volume(name, *number), encode(record), 0));
        }
        self.under_marks(view, write)
    }

    /// Builds the write that starts one of the trial's jobs.
    pub fn start(&self, view: &JobSnapshot, job: &Job, now_ms: u64) -> Result<JobWrite, String> {
        if view.jobs.get(&job.name).is_some_and(|other| !other.record.job.has_trial_variable()) {
            return Err(format!("the name {} belongs to another job", job.name));
        }
        let submit = JobChange::Submit { job: job.clone().into(), anyway: true, take_over: false };
        let mut write = view.prepare(&submit, now_ms).map_err(|e| e.to_string())?;

        // A removal from an older view then fails. It would take the marks, and leave the job for good.
        let fence = Change::Put(keys::PLACEMENT_FENCE.into(), encode(&now_ms), 0);
        if !write.changes.contains(&fence) {
            write.changes.push(fence);
        }
        self.under_marks(view, write)
    }
}

/// Chooses the node with the most free disk space among those that have room without a preemption.
pub fn plan_trial(
    view: &JobSnapshot,
    needs: &TrialNeeds<'_>,
    now_ms: u64,
) -> Result<TrialSite, String> {
    check_volume_quota(view, needs.application, needs.disk_bytes)?;
    needs.jobs.iter().try_for_each(|job| view.check_planned_quotas(job))?;
    let disks = view.offers.iter().map(|(node, offer)| {
        (offer.record.disk_space.unwrap_or((offer.record.disk, offer.record.disk)), node)
    });
    let mut reasons = Vec::new();
    for ((free, total), node) in BTreeSet::from_iter(disks).into_iter().rev() {
        let spare = free.saturating_sub(total.min(COUNTED_DISK_MAX) / PLANNED_FREE_DIVISOR);
        if spare < needs.disk_bytes {
            let [needed, spare] = [needs.disk_bytes, spare].map(format_bytes);
            reasons.push(format!("it needs {needed} of disk, and {node} can spare {spare}"));
            continue;
        }
        match plan_trial_on(view, needs, node, now_ms) {
            Ok(site) => return Ok(site),
            Err(reason) => reasons.push(reason),
        }
    }
    reasons.truncate(REASONS_MAX);
    Err(if reasons.is_empty() { "no node runs jobs".into() } else { reasons.join("; ") })
}

fn plan_trial_on(
    view: &JobSnapshot,
    needs: &TrialNeeds<'_>,
    node: &str,
    now_ms: u64,
) -> Result<TrialSite, String> {
    let application = needs.application.to_owned();
    let record = VolumeRecord { application: application.clone(), ..VolumeRecord::default() };
    let records = || needs.volumes.keys().map(|key| (key.clone(), record.clone())).collect();
    for job in &needs.jobs {
        plan_switch(view, records(), &[job], node, now_ms)?;
    }
    let mut switch = plan_switch(view, records(), &[], node, now_ms)?;
    for (key, record) in &mut switch.records {
        record.initialized = needs.volumes[key];
    }
    let directory = Some((node.to_owned(), switch.created_ms));
    let mark = PendingLoad { application, is_trial: true, directory, ..PendingLoad::default() };
    Ok(TrialSite { node: node.to_owned(), records: switch.records, mark })
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs_records::volumes::trial::{end_trials, trial_must_give_way};
    use synod_jobs_records::{Application, NodeOffer, QuotaKind, Stored};

    fn stored<T>(record: T) -> Stored<T> {
        Stored { record, created: 1, modified: 1, session: 0 }
    }

    fn cluster(free: u64) -> JobSnapshot {
        let offer = NodeOffer { disk_space: Some((free, 800)), ..NodeOffer::default() };
        JobSnapshot { offers: [("a".into(), stored(offer))].into(), ..JobSnapshot::default() }
    }

    fn site(view: &JobSnapshot) -> Result<TrialSite, String> {
        let volumes = [(("copy".into(), 0), true)].into();
        plan_trial(
            view,
            &TrialNeeds { application: "shop", volumes, jobs: vec![], disk_bytes: 50 },
            7,
        )
    }

    #[test]
    fn trial_leaves_a_margin_of_the_disk_and_of_the_quota() {
        assert!(site(&cluster(149)).unwrap_err().contains("of disk"));
        let mut view = cluster(150);
        let pending_loads =
            BTreeMap::from([(("copy".into(), 0), stored(site(&view).unwrap().mark))]);
        let running = |free| JobSnapshot { pending_loads: pending_loads.clone(), ..cluster(free) };
        assert_eq!([100, 80].map(|free| trial_must_give_way(&running(free), 0)), [false, true]);
        let quota = [(QuotaKind::Volumes, 55)].into();
        view.applications
            .insert("shop".into(), stored(Application { quota, ..Default::default() }));
        assert!(site(&view).unwrap_err().contains("quota"));
    }

    #[test]
    fn files_that_were_never_recorded_are_deleted_and_nothing_else() {
        let mut view = cluster(800);
        view.volumes.insert(("real".into(), 0), stored(VolumeRecord::default()));
        view.pending_loads.insert(("real".into(), 0), stored(PendingLoad::default()));
        assert_eq!(end_trials(&view, 0), []);
        let site = site(&view).unwrap();
        assert!(site.record_volumes(&view).is_err());
        view.pending_loads.insert(("copy".into(), 0), stored(site.mark));
        let doomed =
            VolumeRecord { node: "a".into(), created_ms: 7, removing: true, ..Default::default() };
        let put = Change::Put(keys::volume("copy", 0), encode(&doomed), 0);
        assert!(end_trials(&view, 0)[0].changes.contains(&put));
    }
}
