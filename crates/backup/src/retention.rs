//! Retention rules: which backups to keep.

use crate::Manifest;
use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;
use std::time::UNIX_EPOCH;

const DAY_SECONDS: u64 = 86_400;
/// The Unix epoch was a Thursday, and weeks begin on Monday.
const EPOCH_WEEKDAY: u64 = 3;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Period {
    Backup,
    Hour,
    Day,
    Week,
    Month,
    Year,
}

impl Period {
    /// Returns a label that the backups of one period share. Periods are in UTC.
    fn label(self, backup: &Manifest) -> String {
        let prefix = |length: usize| backup.created.chars().take(length).collect::<String>();
        match self {
            Period::Backup => backup.id.clone(),
            Period::Hour => prefix("2026-03-01T03".len()),
            Period::Day => prefix("2026-03-01".len()),
            Period::Month => prefix("2026-03".len()),
            Period::Year => prefix("2026".len()),
            Period::Week => {
                let created = humantime::parse_rfc3339(&backup.created).unwrap_or(UNIX_EPOCH);
                let seconds = created.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
                ((seconds / DAY_SECONDS + EPOCH_WEEKDAY) / 7).to_string()
            }
        }
    }
}

/// Rules such as `daily=7,weekly=4`. Each keeps the newest backup of that many periods, counting only
/// periods that have one. There is at least one rule, so a cluster's latest backup is always kept.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Retention(Vec<(Period, usize)>);

impl FromStr for Retention {
    type Err = String;

    fn from_str(text: &str) -> Result<Retention, String> {
        let parse = |rule: &str| {
            let (name, count) = rule.trim().split_once('=')?;
            let period = match name {
                "last" => Period::Backup,
                "hourly" => Period::Hour,
                "daily" => Period::Day,
                "weekly" => Period::Week,
                "monthly" => Period::Month,
                "yearly" => Period::Year,
                _ => return None,
            };
            Some((period, count.parse::<usize>().ok().filter(|count| *count > 0)?))
        };
        text.split(',').map(parse).collect::<Option<Vec<_>>>().map(Retention).ok_or_else(|| {
            format!(
                "{text:?} is not a list of retention rules such as daily=7,weekly=4: the rules are \
                 last, hourly, daily, weekly, monthly and yearly, each with a count of at least 1"
            )
        })
    }
}

impl Retention {
    /// Returns the IDs of the backups to keep. `backups` is sorted oldest first.
    ///
    /// The rules apply to each cluster separately. They apply a second time to the backups without a
    /// failed dump, so that a run of failed dumps does not push out the last good ones.
    pub(crate) fn keep<'a>(&self, backups: &'a [Manifest]) -> BTreeSet<&'a str> {
        let mut groups: BTreeMap<(&str, bool), Vec<&Manifest>> = BTreeMap::new();
        for backup in backups.iter().rev() {
            groups.entry((backup.cluster.as_str(), false)).or_default().push(backup);
            if !backup.has_failed_dump() {
                groups.entry((backup.cluster.as_str(), true)).or_default().push(backup);
            }
        }
        let mut retained = BTreeSet::new();
        for group in groups.values() {
            for (period, count) in &self.0 {
                let mut seen = BTreeSet::new();
                let newest = group.iter().copied().filter(|b| seen.insert(period.label(b)));
                retained.extend(newest.take(*count).map(|backup| backup.id.as_str()));
            }
        }
        retained
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{InstanceVolumes, VolumeData};

    fn backup(time: &str) -> Manifest {
        Manifest { id: time.into(), created: format!("2026-{time}:00:00Z"), ..Manifest::default() }
    }

    fn retained_ids(rules: &str, backups: &[Manifest]) -> String {
        let rules: Retention = rules.parse().expect("valid rules");
        Vec::from_iter(rules.keep(backups)).join(" ")
    }

    #[test]
    fn each_rule_keeps_the_newest_backup_of_its_periods() {
        // 1 March 2026 is a Sunday.
        let backups = ["01-31T03", "02-28T03", "03-01T03", "03-02T03", "03-02T15"].map(backup);
        assert_eq!(retained_ids("last=2", &backups), "03-02T03 03-02T15");
        assert_eq!(retained_ids("hourly=2", &backups), "03-02T03 03-02T15");
        assert_eq!(retained_ids("daily=3", &backups), "02-28T03 03-01T03 03-02T15");
        assert_eq!(retained_ids("weekly=3", &backups), "01-31T03 03-01T03 03-02T15");
        assert_eq!(retained_ids("monthly=2, last=2", &backups), "02-28T03 03-02T03 03-02T15");
        assert_eq!(retained_ids("yearly=9", &backups), "03-02T15");
    }

    #[test]
    fn other_clusters_and_failed_dumps_do_not_evict_backups() {
        let mut backups = ["03-01T03", "03-02T03", "03-03T03", "03-04T03"].map(backup);
        backups[0].cluster = "other".into();
        for failed in &mut backups[2..] {
            let (service, data) = ("db".into(), VolumeData::Failed("exit code 1".into()));
            failed.volumes.push(InstanceVolumes { service, instance: 0, names: Vec::new(), data });
        }
        assert_eq!(retained_ids("last=1", &backups), "03-01T03 03-02T03 03-04T03");
    }

    #[test]
    fn rules_that_keep_nothing_are_refused() {
        for text in ["", "last=0", "daily", "daily=7,", "days=7", "last=-1"] {
            assert!(text.parse::<Retention>().is_err(), "{text:?}");
        }
    }
}
