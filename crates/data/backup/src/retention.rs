//! Retention: which backups to keep, and why.
//!
//! **Invariant**: whatever the rules, the last copy of a volume that still exists is kept.

use crate::{History, Manifest};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use synod_base::is_planted;

const DAY_MS: u64 = 86_400_000;
const DEFAULT_MIN_AGE_MS: u64 = DAY_MS;
const DEFAULT_BEFORE_SHRINK_MS: u64 = 30 * DAY_MS;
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
            Period::Week => ((backup.created_ms() / DAY_MS + EPOCH_WEEKDAY) / 7).to_string(),
        }
    }
}

/// Rules such as `daily=7,weekly=4`. Each keeps the newest backup of that many periods, counting only
/// periods that have one. There is at least one rule, so a cluster's latest backup is always kept.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Retention {
    periods: Vec<(Period, usize)>,
    /// The age below which no backup is deleted.
    min_age_ms: u64,
    /// How long the backups that precede a much smaller one are not displaced.
    before_shrink_ms: u64,
}

/// Why a backup is kept.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum KeepReason {
    /// A rule such as `daily=7` selects it.
    Rule,
    /// The rules select it among the backups in which nothing failed.
    Good,
    /// It holds the last copy of a volume that still exists.
    LastCopy,
    /// The rules select it among the backups that precede a much smaller one.
    BeforeShrink,
    /// It has the cluster's highest revision, so it may be the latest despite its date.
    HighestRevision,
    /// It is dated in the future.
    FutureDate,
    /// It is younger than `min-age`.
    Young,
    /// The target has refused to delete it.
    Undeletable,
}

impl fmt::Display for KeepReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            KeepReason::Rule => "a rule selects it",
            KeepReason::Good => "later backups are incomplete",
            KeepReason::LastCopy => "it holds the last copy of a volume",
            KeepReason::BeforeShrink => "a later backup is much smaller (before-shrink)",
            KeepReason::HighestRevision => "it has newer keys than the backups with later dates",
            KeepReason::FutureDate => "it is dated in the future: check the clocks",
            KeepReason::Young => "it is too young (min-age)",
            KeepReason::Undeletable => "the target refuses to delete it",
        })
    }
}

impl Retention {
    fn add_rule(&mut self, rule: &str) -> Option<()> {
        let (name, value) = rule.trim().split_once('=')?;
        let millis = || u64::try_from(humantime::parse_duration(value).ok()?.as_millis()).ok();
        let period = match name {
            "min-age" => return millis().map(|ms| self.min_age_ms = ms),
            "before-shrink" => return millis().map(|ms| self.before_shrink_ms = ms),
            "last" => Period::Backup,
            "hourly" => Period::Hour,
            "daily" => Period::Day,
            "weekly" => Period::Week,
            "monthly" => Period::Month,
            "yearly" => Period::Year,
            _ => return None,
        };
        self.periods.push((period, value.parse().ok().filter(|count| *count > 0)?));
        Some(())
    }

    /// Applies the rules to backups that are sorted oldest first. Extra backups fill no period, and only
    /// the last backup may be one.
    fn select<'a>(&self, backups: &[&'a Manifest]) -> Vec<&'a Manifest> {
        let select_by = |(period, count): &(Period, usize)| {
            let mut seen = BTreeSet::new();
            let regular = backups.iter().rev().filter(|backup| !backup.is_extra());
            let newest = regular.filter(|b| seen.insert(period.label(b)));
            newest.take(*count).copied().collect::<Vec<_>>()
        };
        self.periods.iter().flat_map(select_by).chain(backups.last().copied()).collect()
    }

    /// Returns the IDs of the backups to keep, each with the first reason that applies.
    pub fn keep<'a>(&self, history: &'a History) -> BTreeMap<&'a str, KeepReason> {
        let mut kept = BTreeMap::new();
        let mut keep = |reason: KeepReason, backups: Vec<&'a Manifest>| {
            for backup in backups {
                kept.entry(backup.id.as_str()).or_insert(reason);
            }
        };
        let all = history.backups();
        let (future, past): (Vec<&Manifest>, Vec<&Manifest>) =
            all.iter().partition(|backup| history.is_in_future(backup));
        let select_among = |is_counted: &dyn Fn(&Manifest) -> bool| {
            self.select(&Vec::from_iter(past.iter().copied().filter(|b| is_counted(b))))
        };
        keep(KeepReason::Rule, self.select(&past));
        keep(KeepReason::Good, select_among(&Manifest::is_good));
        let highest = all.iter().max_by_key(|backup| backup.revision());
        if !is_planted("backup: the last copy of a volume is pruned") {
            // If a date is wrong, any of these may list the volumes that exist now.
            for latest in [all.last(), past.last().copied(), highest].into_iter().flatten() {
                keep(KeepReason::LastCopy, last_copies(history, latest));
            }
        }
        let expiry_time_ms = history.expiry_time_ms();
        let age_ms = |backup: &Manifest| expiry_time_ms.saturating_sub(backup.created_ms());
        let mut held = BTreeSet::new();
        for shrinkage in history.shrinkages().iter().filter(|_| self.before_shrink_ms > 0) {
            let larger = shrinkage.larger;
            let smaller = shrinkage.smaller;
            let is_latest = all.last().is_some_and(|latest| latest.id == smaller.id);
            if (is_latest || age_ms(larger) < self.before_shrink_ms) && held.insert(&larger.id) {
                keep(KeepReason::BeforeShrink, select_among(&|backup| backup.id <= larger.id));
            }
        }
        keep(KeepReason::FutureDate, future);
        keep(KeepReason::HighestRevision, Vec::from_iter(highest));
        let young = all.iter().filter(|backup| age_ms(backup) < self.min_age_ms);
        keep(KeepReason::Young, young.collect());
        kept
    }
}

/// Returns the backups that hold the last copies of the volumes that `latest` lists.
fn last_copies<'a>(history: &'a History, latest: &Manifest) -> Vec<&'a Manifest> {
    let copies = latest.volumes.iter().flat_map(|volumes| {
        volumes.names.iter().filter_map(|name| {
            history.last_copy(name, volumes.instance, volumes.created_ms.get(name).copied())
        })
    });
    // A later copy of the same replica may be that of a standby.
    let names = latest.volumes.iter().flat_map(|volumes| &volumes.names);
    let primaries = names.filter_map(|name| {
        let mut backups = history.backups().iter();
        backups.rfind(|backup| backup.dumps().any(|(v, _)| v.is_primary && v.has(name)))
    });
    copies.map(|copy| copy.backup).chain(primaries).collect()
}

impl FromStr for Retention {
    type Err = String;

    fn from_str(text: &str) -> Result<Retention, String> {
        let mut rules = Retention {
            periods: Vec::new(),
            min_age_ms: DEFAULT_MIN_AGE_MS,
            before_shrink_ms: DEFAULT_BEFORE_SHRINK_MS,
        };
        if text.split(',').all(|rule| rules.add_rule(rule).is_some()) && !rules.periods.is_empty() {
            return Ok(rules);
        }
        Err(format!(
            "{text:?} is not a list of retention rules such as daily=7,weekly=4: give at least one \
             of last, hourly, daily, weekly, monthly and yearly, each with a count of at least 1, \
             and optionally min-age and before-shrink, each with a duration such as 12h"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CellManifest, Dump, InstanceVolumes, RecordList, VolumeData};

    fn backup(time: &str) -> Manifest {
        Manifest { id: time.into(), created: format!("2026-{time}:00:00Z"), ..Manifest::default() }
    }

    fn with_volume(time: &str, data: VolumeData) -> Manifest {
        let service = "db".into();
        let names = vec!["data".into()];
        let created_ms = BTreeMap::new();
        let volumes = vec![InstanceVolumes {
            service,
            instance: 0,
            names,
            created_ms,
            data,
            is_files: false,
            database: None,
            remark: None,
            is_primary: false,
            flushed: Vec::new(),
            may_lack_migrations: false,
        }];
        Manifest { volumes, ..backup(time) }
    }

    fn with_dump(time: &str, bytes: u64) -> Manifest {
        with_volume(time, VolumeData::Dump(Dump { bytes, chunks: Vec::new(), packed: None }))
    }

    fn with_revision(time: &str, revision: i64) -> Manifest {
        let name = "main".into();
        let state = RecordList::default();
        let cells = vec![CellManifest { name, number: 1, revision, keys: 0, state }];
        Manifest { cells, ..backup(time) }
    }

    fn history(backups: &[Manifest], now: &str) -> History {
        History::new(backups.to_vec(), backup(now).created_ms())
    }

    fn kept_at(now: &str, rules: &str, backups: &[Manifest]) -> String {
        let rules: Retention = rules.parse().expect("valid rules");
        Vec::from_iter(rules.keep(&history(backups, now)).into_keys()).join(" ")
    }

    #[test]
    fn each_rule_keeps_the_newest_backup_of_its_periods() {
        // 1 March 2026 is a Sunday.
        let backups = ["01-31T03", "02-28T03", "03-01T03", "03-02T03", "03-02T15"].map(backup);
        let kept = |rules: &str| kept_at("03-09T00", &format!("{rules},min-age=0s"), &backups);
        assert_eq!(kept("last=2"), "03-02T03 03-02T15");
        assert_eq!(kept("hourly=2"), "03-02T03 03-02T15");
        assert_eq!(kept("daily=3"), "02-28T03 03-01T03 03-02T15");
        assert_eq!(kept("weekly=3"), "01-31T03 03-01T03 03-02T15");
        assert_eq!(kept("monthly=2, last=2"), "02-28T03 03-02T03 03-02T15");
        assert_eq!(kept("yearly=9"), "03-02T15");
    }

    #[test]
    fn backups_after_releases_displace_no_other() {
        let extra = |time: &str| Manifest { id: format!("{time}-e"), ..backup(time) };
        let backups =
            [backup("03-01T03"), extra("03-01T15"), backup("03-02T03"), extra("03-02T15")];

        assert_eq!(kept_at("03-09T00", "daily=2", &backups), "03-01T03 03-02T03 03-02T15-e");
        assert_eq!(kept_at("03-09T00", "last=1", &backups), "03-02T03 03-02T15-e");
    }

    #[test]
    fn young_backups_are_kept() {
        let backups = ["03-01T03", "03-02T03", "03-02T15"].map(backup);
        assert_eq!(kept_at("03-02T16", "last=1", &backups), "03-02T03 03-02T15");
        assert_eq!(kept_at("03-02T16", "last=1,min-age=12h", &backups), "03-02T15");
    }

    #[test]
    fn clock_that_is_ahead_ages_no_backup() {
        let backups = ["03-01T03", "03-02T03", "03-02T15", "12-01T00"].map(backup);
        assert_eq!(kept_at("12-01T00", "last=1", &backups[..3]), "03-02T03 03-02T15");

        // A node also knows that its latest backup has the wrong date.
        let mut history = history(&backups, "12-01T00");
        history.set_clock_jump(backups[3].created_ms() - backups[2].created_ms());
        let rules: Retention = "last=1".parse().unwrap();
        let kept = Vec::from_iter(rules.keep(&history).into_keys());
        assert_eq!(kept, ["03-02T03", "03-02T15", "12-01T00"]);
    }

    #[test]
    fn failed_dumps_do_not_displace_good_backups() {
        let failed = |time| with_volume(time, VolumeData::Failed("exit code 1".into()));
        let backups =
            [backup("03-01T03"), backup("03-02T03"), failed("03-03T03"), failed("03-04T03")];
        assert_eq!(kept_at("03-09T00", "last=1", &backups), "03-02T03 03-04T03");
    }

    #[test]
    fn last_copy_is_kept_until_its_volume_is_removed() {
        let unused = |time| with_volume(time, VolumeData::Skipped("no service uses it".into()));
        let mut backups =
            vec![with_dump("01-01T03", 5_000), with_dump("01-02T03", 5_000), unused("03-03T03")];
        assert_eq!(kept_at("12-01T00", "last=1", &backups), "01-02T03 03-03T03");
        backups.extend(["03-04T03", "03-05T03"].map(backup));
        assert_eq!(kept_at("12-01T00", "last=1", &backups), "03-05T03");
    }

    #[test]
    fn much_smaller_backups_displace_nothing_for_a_month() {
        let sizes =
            [("03-01T03", 9_000), ("03-02T03", 8_000), ("03-03T03", 900), ("03-04T03", 900)];
        let backups = sizes.map(|(time, bytes)| with_dump(time, bytes));
        assert_eq!(kept_at("03-31T00", "last=2", &backups), "03-01T03 03-02T03 03-03T03 03-04T03");
        let later = [&backups[..], &[with_dump("04-02T00", 900)]].concat();
        assert_eq!(kept_at("04-02T00", "last=2", &later), "03-04T03 04-02T00");
        assert_eq!(kept_at("03-31T00", "last=1,before-shrink=0s", &backups), "03-04T03");
        // The first smaller backup never displaces, however old its predecessor is.
        assert_eq!(kept_at("12-01T00", "last=1", &backups[..3]), "03-02T03 03-03T03");
        let history = history(&backups, "03-31T00");
        let warnings = Vec::from_iter(history.shrinkages().iter().map(ToString::to_string));
        let expected =
            "the dump of volume data/0 shrank from 8000 to 900 bytes since backup 03-02T03";
        assert_eq!(warnings, [expected]);
    }

    #[test]
    fn wrong_clock_displaces_nothing() {
        let dates = [("03-01T03", 1), ("12-31T03", 2), ("03-02T03", 3), ("03-03T03", 4)];
        let mut backups = Vec::from(dates.map(|(time, revision)| with_revision(time, revision)));
        assert_eq!(kept_at("03-09T00", "last=2", &backups), "03-02T03 03-03T03 12-31T03");
        let latest = |now| history(&backups, now).backups().last().unwrap().id.clone();
        assert_eq!(latest("03-09T00"), "03-03T03");
        // Without the proof of a higher revision, it may be the reader's clock that is wrong.
        assert_eq!(latest("03-01T04"), "12-31T03");
        backups.push(with_revision("01-01T03", 5));
        assert_eq!(kept_at("03-09T00", "last=1", &backups), "01-01T03 03-03T03 12-31T03");
    }

    #[test]
    fn rules_that_keep_nothing_are_refused() {
        let texts = ["", "last=0", "daily", "daily=7,", "days=7", "last=-1", "min-age=1h"];
        for text in texts.into_iter().chain(["last=1,min-age=1"]) {
            assert!(text.parse::<Retention>().is_err(), "{text:?}");
        }
    }
}
