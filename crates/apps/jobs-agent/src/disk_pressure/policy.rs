//! Decides from measurements which tasks to kill, and when to measure again. Has no I/O.

use std::collections::BTreeMap;
use std::time::Duration;
use synod_disk::{DiskSpace, GrowthLedger, WriteClass, reserve};
use synod_formats::format_bytes;
use synod_jobs::{VolumeKey, VolumeSize, volume_label};

/// How far ahead the tasks' rate of growth is projected. It covers measuring and killing.
const LOOKAHEAD: Duration = Duration::from_secs(1);
/// How long the disk must have room before the tasks' growth is forgotten.
const RECOVERY_TIME: Duration = Duration::from_secs(10);
/// The time between measurements while a running task has a quota or is new, and otherwise.
const QUOTA_INTERVAL: Duration = Duration::from_secs(1);
pub(super) const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// Measuring takes at most this fraction of the time, unless the disk is filling.
const DUTY_DIVISOR: u32 = 10;
/// Many files stretch the idle interval, up to the limit. A busy machine's slow walk does not.
const IDLE_INTERVAL_PER_ENTRY: Duration = Duration::from_millis(1);
const IDLE_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// The tasks may together grow by this fraction of a limit once it is reached.
const ALLOWANCE_DIVISOR: u64 = 16;
/// A disk is nearly full below this fraction of free space, as in the alert `SynodDiskNearlyFull`.
const FREE_DIVISOR: u64 = 10;
/// The smallest change in an application's usage that its node reports.
const REPORT_STEP_MIN: u64 = 1 << 20;

/// Bytes by application.
pub(crate) type Usage = BTreeMap<String, u64>;

/// The measurements for a node's offer.
#[derive(Clone, Default)]
pub(crate) struct Report {
    pub usage: Usage,
    pub sizes: Vec<VolumeSize>,
    /// A separate disk of volumes that is nearly full.
    pub full_disk: Option<DiskSpace>,
    /// The disk on which new volumes are created.
    pub disk_space: Option<DiskSpace>,
}

/// Returns the disk with the least room, among those that are nearly full.
pub(super) fn fullest(disks: impl Iterator<Item = DiskSpace>) -> Option<DiskSpace> {
    disks.filter(|disk| disk.free < disk.total / FREE_DIVISOR).min_by_key(|disk| disk.free)
}

/// How a run's volumes and working directory have changed since the last measurement.
pub(super) struct Growth {
    pub run: String,
    pub application: String,
    pub bytes: i64,
    /// The part of `bytes` on the node's own file system. A volume may be mounted from another.
    pub on_disk: i64,
}

/// An application's quota on volumes, and its use on all nodes.
#[derive(Clone, Copy)]
pub(super) struct QuotaUse {
    pub quota: u64,
    pub used: u64,
}

/// A volume with a limit, and the runs that can write to it.
pub(super) struct LimitUse {
    pub volume: VolumeKey,
    pub limit: u64,
    pub bytes: u64,
    /// The change since the last measurement.
    pub growth: i64,
    pub writers: Vec<String>,
    /// The directory that has grown most since the volume had room.
    pub growing: Option<String>,
}

/// Why a run is killed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Cause {
    /// The named application is over its quota.
    Quota(String),
    /// The volume is over this limit.
    Limit(VolumeKey, u64),
    /// The disk is short, until this many bytes are free above the reserve.
    Disk(u64),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Verdict {
    pub run: String,
    pub cause: Cause,
    pub reason: String,
}

#[derive(Default)]
pub(super) struct Policy {
    over_quota: BTreeMap<String, GrowthLedger>,
    over_limit: BTreeMap<VolumeKey, GrowthLedger>,
    disk: GrowthLedger,
    time_with_room: Duration,
}

/// Returns the bytes that must be free above the reserve for the tasks to go on as they do. The
/// node takes no tasks once it is down to the reserve, so it must act before that.
pub(super) fn room_needed(growths: &[Growth], elapsed: Duration, space: DiskSpace) -> u64 {
    let grown: i64 = growths.iter().map(|growth| growth.on_disk).sum();
    let projected = grown.max(0) as f64 * LOOKAHEAD.div_duration_f64(elapsed.max(LOOKAHEAD / 4));
    (projected as u64).saturating_add(reserve(space.total) / ALLOWANCE_DIVISOR)
}

impl Policy {
    /// Returns at most one verdict for each application that is over its quota.
    pub fn judge_quotas(
        &mut self,
        growths: &[Growth],
        quotas: &BTreeMap<String, QuotaUse>,
    ) -> Vec<Verdict> {
        let mut before = std::mem::take(&mut self.over_quota);
        let mut verdicts = Vec::new();
        for (name, QuotaUse { quota, used }) in quotas.iter().filter(|(_, q)| q.used > q.quota) {
            let mut ledger = before.remove(name).unwrap_or_default();
            let own = growths.iter().filter(|growth| growth.application == *name);
            let own = own.map(|growth| (growth.run.as_str(), growth.bytes));
            if let Some((run, grown)) = ledger.record(own, quota / ALLOWANCE_DIVISOR) {
                let [used, quota, grown] = [*used, *quota, grown].map(format_bytes);
                let reason = format!(
                    "application {name} exceeds its volumes quota: it uses {used} of {quota}, and \
                     this task has just added {grown}; see {}",
                    synod_advice::application_show(name)
                );
                verdicts.push(Verdict { run, cause: Cause::Quota(name.clone()), reason });
            }
            self.over_quota.insert(name.clone(), ledger);
        }
        verdicts
    }

    /// Returns verdicts for all writers of a volume that keeps growing over its limit. Its files do
    /// not tell which of them has written.
    pub fn judge_limits(&mut self, volumes: &[LimitUse]) -> Vec<Verdict> {
        let mut before = std::mem::take(&mut self.over_limit);
        let mut verdicts = Vec::new();
        for LimitUse { volume, limit, bytes, growth, writers, growing } in
            volumes.iter().filter(|v| v.bytes > v.limit)
        {
            let mut ledger = before.remove(volume).unwrap_or_default();
            if ledger.record([("", *growth)], limit / ALLOWANCE_DIVISOR).is_some() {
                let [used, max] = [*bytes, *limit].map(format_bytes);
                let place = growing.as_ref().map(|dir| format!(", and has grown most in {dir:?}"));
                let place = place.unwrap_or_default();
                let reason = format!(
                    "volume {} exceeds its size limit: it takes {used} of {max}{place}",
                    volume_label(volume)
                );
                let cause = Cause::Limit(volume.clone(), *limit);
                let verdict = |run: &String| Verdict {
                    run: run.clone(),
                    cause: cause.clone(),
                    reason: reason.clone(),
                };
                verdicts.extend(writers.iter().map(verdict));
            }
            self.over_limit.insert(volume.clone(), ledger);
        }
        verdicts
    }

    /// `has_room` says whether [`room_needed`] is free, after eviction.
    pub fn judge_disk(
        &mut self,
        growths: &[Growth],
        elapsed: Duration,
        space: DiskSpace,
        has_room: bool,
    ) -> Option<Verdict> {
        if has_room {
            self.time_with_room = self.time_with_room.saturating_add(elapsed);
            if self.time_with_room >= RECOVERY_TIME {
                self.disk = GrowthLedger::default();
            }
            return None;
        }
        self.time_with_room = Duration::ZERO;
        let growths = growths.iter().map(|growth| (growth.run.as_str(), growth.on_disk));
        let (run, grown) = self.disk.record(growths, reserve(space.total) / ALLOWANCE_DIVISOR)?;
        let [grown, free, reserved] = [grown, space.free, reserve(space.total)].map(format_bytes);
        let reason = format!(
            "it was filling its node's disk: it has just added {grown}, and {free} are left, of \
             which {reserved} are reserved"
        );
        Some(Verdict { run, cause: Cause::Disk(reserve(space.total) / 4), reason })
    }
}

/// The last measurement of the tasks' files.
pub(super) struct LastScan {
    pub entries: u32,
    pub age: Duration,
    pub took: Duration,
    pub space: DiskSpace,
}

impl LastScan {
    /// Returns whether to measure again. Walking the directories is costly, but the free space is
    /// cheap to read: the less room is left, the smaller the loss that prompts a walk.
    pub fn is_stale(&self, space: DiskSpace, is_watched: bool) -> bool {
        let step = (self.space.available(WriteClass::Logs) / 8).max(reserve(space.total) / 64);
        let idle = (IDLE_INTERVAL_PER_ENTRY * self.entries).clamp(IDLE_INTERVAL, IDLE_INTERVAL_MAX);
        let interval = if is_watched { QUOTA_INTERVAL } else { idle };
        self.space.free.saturating_sub(space.free) > step
            || self.age >= interval.max(self.took * DUTY_DIVISOR)
    }
}

/// Returns whether usage has changed enough to rewrite the node's offer, which makes the scheduler
/// repeat any placement in progress.
pub(super) fn is_worth_reporting(reported: &Report, current: &Report) -> bool {
    let differs = |old: u64, new: u64| {
        old.abs_diff(new) >= (old / 32).max(REPORT_STEP_MIN) || old > 0 && new == 0
    };
    let disk_differs = |old: Option<DiskSpace>, new: Option<DiskSpace>| match (old, new) {
        (Some(old), Some(new)) => differs(old.free, new.free),
        (old, new) => old != new,
    };
    let mut names = reported.usage.keys().chain(current.usage.keys());
    let mut sizes = reported.sizes.iter().zip(&current.sizes);
    let bytes = |report: &Report, name: &String| report.usage.get(name).copied().unwrap_or(0);
    names.any(|name| differs(bytes(reported, name), bytes(current, name)))
        || reported.sizes.len() != current.sizes.len()
        || disk_differs(reported.full_disk, current.full_disk)
        || disk_differs(reported.disk_space, current.disk_space)
        || sizes.any(|(old, new)| {
            old.volume != new.volume
                || differs(old.bytes, new.bytes)
                || old.bytes == 0 && new.bytes > 0
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: i64 = 1 << 20;
    const SECOND: Duration = Duration::from_secs(1);
    const SPACE: DiskSpace = DiskSpace { total: 1 << 40, free: 1 << 30 };

    fn growth(run: &str, mib: i64) -> Growth {
        let application = run.split('-').next().unwrap().into();
        Growth { run: run.into(), application, bytes: mib * MIB, on_disk: mib * MIB }
    }

    #[test]
    fn only_the_growing_task_of_the_application_over_its_quota_is_killed() {
        let quotas = |used| [("a".to_owned(), QuotaUse { quota: 1 << 30, used })].into();
        let growths = [growth("a-db", 1), growth("a-hog", 100), growth("b-load", 900)];
        let mut policy = Policy::default();
        assert_eq!(policy.judge_quotas(&growths, &quotas(1 << 30)), []);
        let verdicts = policy.judge_quotas(&growths, &quotas(2 << 30));
        assert!(verdicts.iter().map(|verdict| &verdict.run).eq(["a-hog"]));
        assert_eq!(policy.judge_quotas(&growths[..1], &quotas(2 << 30)), []);
    }

    #[test]
    fn writers_are_killed_only_if_their_volume_grows_over_its_limit() {
        let mut policy = Policy::default();
        let mut judge = |mib: u64, growth: i64| {
            let volume = ("data".into(), 0);
            let writers = vec!["a".into(), "b".into()];
            let used = LimitUse {
                volume,
                limit: 160 << 20,
                bytes: mib << 20,
                growth: growth * MIB,
                writers,
                growing: None,
            };
            policy.judge_limits(&[used]).len()
        };
        let killed = [judge(160, 100), judge(166, 6), judge(166, 0), judge(172, 6), judge(170, -2)];
        assert_eq!(killed, [0, 0, 0, 2, 0]);
    }

    #[test]
    fn growth_counts_only_on_a_disk_that_is_short() {
        let mut policy = Policy::default();
        let growths = [growth("db", 1), growth("hog", 40)];
        let mut judge =
            |elapsed, has_room| Some(policy.judge_disk(&growths, elapsed, SPACE, has_room)?.run);
        assert_eq!(
            [judge(SECOND, true), judge(SECOND, true), judge(SECOND, false)],
            [None, None, None]
        );
        assert_eq!([judge(RECOVERY_TIME, true), judge(SECOND, false)], [None, None]);
        assert_eq!([judge(SECOND, true), judge(SECOND, false)], [None, Some("hog".into())]);
        assert_eq!(room_needed(&growths, SECOND, SPACE), (41 + 64) << 20);
    }
}
