//! The times to which an archive can restore, and the files that a restore needs.

use super::chain::{Chain, Mark, parse_lsn};
use super::tail::TAILS;
use super::{Series, Tail, WalArchive};
use crate::error::unless_damaged;
use crate::{BackupError, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use synod_formats::DAY_MS;

/// pgBackRest's files, for the stanza `db`.
pub(crate) const BACKUP_INFO: &str = "backup/db/backup.info";
pub(super) const ARCHIVE_INFO: &str = "archive/db/archive.info";
/// The last [`Mark`] of each base backup, by its label.
pub(crate) const MARKS: &str = "marks.json";
const BASE_INTERVAL_MS: u64 = DAY_MS;
const FULL_INTERVAL_MS: u64 = 7 * DAY_MS;
/// The lengths of a segment's name, and of the part of it that names its directory.
const SEGMENT_NAME_BYTES: usize = 24;
const DIR_NAME_BYTES: usize = 16;

/// A kind of base backup, with pgBackRest's name.
#[derive(Serialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "lowercase")]
pub enum BaseKind {
    Full,
    Diff,
}

/// The answer to a primary's report.
#[derive(Serialize, PartialEq, Eq, Debug)]
pub struct Progress {
    /// The latest time to which the series can restore.
    pub until_ms: Option<u64>,
    /// The base backup that the primary should make now.
    pub due: Option<BaseKind>,
}

#[derive(Clone)]
struct Base {
    label: String,
    /// The backups whose files it shares. A full backup has none.
    references: Vec<String>,
    wal_dir: String,
    timeline: u32,
    start_lsn: u64,
    stop_lsn: u64,
    ended_ms: u64,
}

/// Reads the base backups from `backup.info`, oldest first.
fn parse_bases(info: &str) -> Option<Vec<Base>> {
    #[derive(Deserialize)]
    #[serde(rename_all = "kebab-case")]
    struct Entry {
        backup_archive_start: String,
        backup_lsn_start: String,
        backup_lsn_stop: String,
        backup_reference: Option<Vec<String>>,
        backup_timestamp_stop: u32,
        db_id: u32,
    }
    let version = info.lines().find_map(|line| line.strip_prefix("db-version="))?.trim_matches('"');
    let section = info.lines().skip_while(|line| *line != "[backup:current]").skip(1);
    let lines = section.take_while(|line| !line.starts_with('['));
    let bases = lines.filter_map(|line| line.split_once('=')).map(|(label, json)| {
        let entry: Entry = serde_json::from_str(json).ok()?;
        Some(Base {
            label: label.into(),
            references: entry.backup_reference.unwrap_or_default(),
            wal_dir: format!("archive/db/{version}-{}", entry.db_id),
            timeline: u32::from_str_radix(entry.backup_archive_start.get(..8)?, 16).ok()?,
            start_lsn: parse_lsn(&entry.backup_lsn_start)?,
            stop_lsn: parse_lsn(&entry.backup_lsn_stop)?,
            // pgBackRest rounds down.
            ended_ms: (u64::from(entry.backup_timestamp_stop) + 1) * 1_000,
        })
    });
    bases.collect()
}

/// The latest moment that a series knows of.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct Reach {
    /// A new primary's clock may be behind.
    timeline: u32,
    pub time_ms: u64,
    /// The label of the base backup from which a restore of it starts.
    base: Option<String>,
}

/// Returns a file's content, given that it is stored with one more byte.
fn stored_content(stored: &[u8]) -> &[u8] {
    &stored[..stored.len().saturating_sub(1)]
}

impl Reach {
    /// Reads the marks, as they are stored. Returns `None` if they are unreadable.
    pub fn of(stored: &[u8]) -> Option<Reach> {
        let marks = synod_facts::if_readable::<BTreeMap<String, Mark>>(stored_content(stored))?;
        let all = marks.into_iter().map(|(label, mark)| Reach::new(label, mark));
        Some(all.max().unwrap_or_default())
    }

    fn new(label: String, mark: Mark) -> Reach {
        Reach { timeline: mark.timeline, time_ms: mark.time_ms, base: Some(label) }
    }
}

/// Returns whether a list of base backups, as it is stored, has the one that a moment needs.
pub(crate) fn lists_base(stored: &[u8], reach: &Reach) -> bool {
    let bases = parse_bases(&String::from_utf8_lossy(stored_content(stored))).unwrap_or_default();
    reach.base.as_ref().is_none_or(|label| bases.iter().any(|base| base.label == *label))
}

fn due(bases: &[Base], has_gap: bool, now_ms: u64) -> Option<BaseKind> {
    let is_within = |base: &Base, ms| now_ms.abs_diff(base.ended_ms) < ms;
    if !has_gap && bases.last().is_some_and(|base| is_within(base, BASE_INTERVAL_MS)) {
        return None;
    }
    let full = bases.iter().rfind(|base| base.references.is_empty());
    let has_full = full.is_some_and(|base| is_within(base, FULL_INTERVAL_MS));
    Some(if has_full { BaseKind::Diff } else { BaseKind::Full })
}

/// The time from the end of a base backup to its last mark.
pub struct Window {
    pub series: Series,
    base: Base,
    pub mark: Mark,
    /// The end of the whole segments, from which the tail leads to the last mark.
    pub(super) anchor: Mark,
    tail: Option<Tail>,
}

impl Series {
    fn catalog(&self) -> Result<(Vec<Base>, BTreeMap<String, Mark>)> {
        let bases = self.read_text(BACKUP_INFO)?.map_or(Some(Vec::new()), |t| parse_bases(&t));
        let bases = bases.ok_or_else(|| BackupError::damaged(BACKUP_INFO, "unknown format"))?;
        Ok((bases, self.marks()?))
    }

    /// Returns whether a file is damaged without which the series takes no more WAL or base backups.
    pub fn is_ruined(&self) -> Result<bool> {
        match self.catalog().and_then(|_| self.read_whole(ARCHIVE_INFO)) {
            Err(BackupError::Damaged { .. }) => Ok(true),
            read => read.map(|_| false),
        }
    }

    pub(super) fn marks(&self) -> Result<BTreeMap<String, Mark>> {
        let marks = serde_json::from_str(self.read_text(MARKS)?.as_deref().unwrap_or("{}"));
        marks.map_err(|e| BackupError::damaged(MARKS, e))
    }

    /// Returns the files of the unbroken WAL from segment `first` on, or `None` if it does not lead
    /// from the base backup to the mark.
    fn wal(&self, base: &Base, mark: Mark, first: u64) -> Result<Option<Vec<String>>> {
        let name = format!("{}/{:08X}.history", base.wal_dir, mark.timeline);
        let history = if mark.timeline == base.timeline { None } else { self.read_text(&name)? };
        let chain = Chain::new(mark, history.as_deref().unwrap_or_default());
        if !chain.passes(base.timeline, base.stop_lsn) {
            return Ok(None);
        }
        let mut files = Vec::from_iter(history.map(|_| name));
        let mut segment = first;
        let mut listed = String::new();
        let mut entries = Vec::new();
        loop {
            let name = chain.name(segment);
            let dir = format!("{}/{}", base.wal_dir, &name[..DIR_NAME_BYTES]);
            if dir != listed {
                (entries, listed) = (self.list(&dir)?, dir);
            }
            // A checksum follows the name of a whole segment.
            let prefix = format!("{}-", &name[..SEGMENT_NAME_BYTES]);
            let mut found = entries
                .iter()
                .map(|(file, _)| file)
                .filter(|file| file.starts_with(&prefix) && !Series::is_part(file));
            // Nobody can tell which of two versions is right.
            let (Some(file), None, Some(next)) =
                (found.next(), found.next(), segment.checked_add(1))
            else {
                return Ok((segment > mark.segment()).then_some(files));
            };
            files.push(format!("{listed}/{file}"));
            segment = next;
        }
    }

    /// Extends the windows to a mark whose segment the primary has archived or dropped.
    pub fn advance(&self, mark: Option<Mark>, now_ms: u64) -> Result<Progress> {
        let (bases, stored) = self.catalog()?;
        let mut marks = stored.clone();
        let mut has_gap = false;
        marks.retain(|label, _| bases.iter().any(|base| base.label == *label));
        for (index, base) in bases.iter().enumerate().rev().take(2) {
            let Some(mark) = mark else { break };
            let old = stored.get(&base.label);
            let next = bases.get(index + 1);
            let meets_next = old.zip(next).is_some_and(|(old, next)| {
                old.time_ms >= next.ended_ms && stored.contains_key(&next.label)
            });
            let reached = old.map_or((base.timeline, base.stop_lsn, 0), |old| {
                (old.timeline, old.lsn, old.time_ms)
            });
            if meets_next || (mark.timeline, mark.lsn, mark.time_ms) < reached {
                continue;
            }
            let checked = old.filter(|old| old.timeline == mark.timeline);
            let first = checked.map_or(mark.segment_at(base.start_lsn), Mark::segment);
            if self.wal(base, mark, first)?.is_some() {
                marks.insert(base.label.clone(), mark);
            } else {
                has_gap |= next.is_none();
            }
        }
        if marks != stored {
            self.put(MARKS, serde_json::to_vec(&marks).map_err(BackupError::local)?)?;
            let exists = |label: &str| bases.iter().any(|base| base.label == label);
            self.update_receipt(marks.keys().cloned().collect(), exists)?;
        }
        let until_ms = marks.values().map(|mark| mark.time_ms).max();

        // pgBackRest expires the archive by the date of each new base, so a jump makes none due.
        let steady_ms = now_ms.saturating_sub(synod_clock::jump_ms(BASE_INTERVAL_MS));
        let due = due(&bases, has_gap, steady_ms).and(due(&bases, has_gap, now_ms));
        Ok(Progress { until_ms, due })
    }

    /// Returns the directories that no base backup in the catalog needs any more.
    pub(super) fn expired_dirs(&self) -> Result<Vec<String>> {
        let (bases, _) = self.catalog()?;
        let mut dirs = self.superseded_tails()?;
        let Some(oldest) = bases.first() else { return Ok(dirs) };

        // Labels begin with their time.
        let labels = self.list("backup/db")?.into_iter().map(|(label, _)| label);
        let labels = labels.filter(|label| *label < oldest.label);
        dirs.extend(labels.map(|label| format!("backup/db/{label}")));

        // A directory of WAL is named after its timeline, and the upper half of its positions.
        for (name, _) in self.list(&oldest.wal_dir)? {
            let upper = name.get(8..).and_then(|digits| u64::from_str_radix(digits, 16).ok());
            if upper.is_some_and(|upper| upper < oldest.start_lsn >> 32) {
                dirs.push(format!("{}/{name}", oldest.wal_dir));
            }
        }
        Ok(dirs)
    }

    pub(super) fn has_outlasted_predecessors(&self, now_ms: u64) -> Result<bool> {
        let retention_ms = self.archive.retention_ms()?;
        let is_old = |window: &Window| window.start_ms() + retention_ms < now_ms;
        Ok(self.windows()?.iter().any(is_old))
    }

    /// Deletes the earlier series, if this one has been restorable for their time of retention.
    pub fn expire_predecessors(&self, now_ms: u64) -> Result<()> {
        if !self.has_outlasted_predecessors(now_ms)?
            || !self.archive.delete_receipts_before(self.revision)?
        {
            return Ok(());
        }

        for old in self.archive.all_series()?.iter().filter(|s| s.revision < self.revision) {
            // Without its marks, a series that is half deleted promises nothing.
            if old.delete(&[MARKS.into()])? {
                old.delete(&Vec::from_iter(old.walk("")?.into_iter().map(|(name, _)| name)))?;
            }
        }
        Ok(())
    }

    /// Returns whether this is the label of the latest base backup.
    pub fn ends_with_base(&self, label: &str) -> Result<bool> {
        Ok(self.catalog()?.0.last().is_some_and(|base| base.label == label))
    }

    /// Returns the labels of the base backups that have no mark.
    pub(super) fn unmarked(&self) -> Result<Vec<String>> {
        let (bases, marks) = self.catalog()?;
        let labels = bases.into_iter().map(|base| base.label);
        Ok(labels.filter(|label| !marks.contains_key(label)).collect())
    }

    pub(super) fn windows(&self) -> Result<Vec<Window>> {
        let (bases, marks) = self.catalog()?;
        self.join(bases, &marks)
    }

    /// Like [`Series::windows`], for these contents of the list of base backups and of the marks.
    pub(super) fn windows_of(&self, bases: &[u8], marks: &[u8]) -> Result<Vec<Window>> {
        let bases = parse_bases(&String::from_utf8_lossy(bases));
        let bases = bases.ok_or_else(|| BackupError::damaged(BACKUP_INFO, "unknown format"))?;
        let marks = serde_json::from_slice(marks).map_err(|e| BackupError::damaged(MARKS, e))?;
        self.join(bases, &marks)
    }

    fn join(&self, bases: Vec<Base>, marks: &BTreeMap<String, Mark>) -> Result<Vec<Window>> {
        let mut windows: Vec<Window> = Vec::new();

        for base in bases.into_iter().rev() {
            let Some(&anchor) = marks.get(&base.label) else { continue };
            let meets_next = windows.last().is_some_and(|next| next.covers(anchor.time_ms));
            let tail = if meets_next { None } else { self.tail_after(anchor)? };
            let mark = tail.as_ref().map_or(anchor, |tail| tail.mark);
            windows.push(Window { series: self.clone(), base, mark, anchor, tail });
        }

        windows.reverse();
        Ok(windows)
    }
}

impl WalArchive {
    /// Returns the windows of the latest series, back to the one with the base backup `label`, or else to
    /// the first that has any. They are sorted oldest first.
    pub(crate) fn recent_windows(&self, label: Option<&str>) -> Result<Vec<Window>> {
        let mut windows = Vec::new();
        for series in self.all_series()?.iter().rev() {
            match series.windows() {
                Ok(earlier) => drop(windows.splice(..0, earlier)),
                // It restores nothing, and must not hide the series that has replaced it.
                Err(BackupError::Damaged { .. }) => {}
                Err(e) => return Err(e),
            }

            if windows.iter().any(|window| label.is_none_or(|label| window.label() == label)) {
                break;
            }
        }
        Ok(windows)
    }

    /// Returns the latest moment, if the database has gone on in a later series that restores nothing.
    pub fn superseded_end_ms(&self) -> Result<Option<u64>> {
        let Some(latest) = self.recent_windows(None)?.pop() else { return Ok(None) };
        Ok(latest.series.has_successor()?.then_some(latest.mark.time_ms))
    }

    /// Like [`WalArchive::superseded_end_ms`], for a database that a restore has given the series `own`. It
    /// passes over that series, and over those of namesakes, which have other system IDs.
    pub fn superseded_end_before(&self, own: &Series) -> Result<Option<u64>> {
        let mut all = self.all_series()?;
        all.retain(|series| series.system_id == own.system_id && series.revision != own.revision);

        for (later, series) in all.iter().rev().enumerate() {
            if let Some(latest) = unless_damaged(series.windows())?.pop() {
                return Ok((later > 0).then_some(latest.mark.time_ms));
            }
        }
        Ok(None)
    }

    /// Returns the windows of all series, oldest first.
    pub fn windows(&self) -> Result<Vec<Window>> {
        let mut windows: Vec<Window> = Vec::new();
        for series in self.all_series()?.iter().rev() {
            let is_replaced =
                windows.iter().any(|later| later.series.system_id == series.system_id);
            match series.windows() {
                Err(BackupError::Damaged { .. }) if is_replaced => {}
                earlier => drop(windows.splice(..0, earlier?)),
            }
        }
        Ok(windows)
    }
}

impl Window {
    pub fn start_ms(&self) -> u64 {
        self.base.ended_ms
    }

    pub fn covers(&self, time_ms: u64) -> bool {
        (self.start_ms()..=self.mark.time_ms).contains(&time_ms)
    }

    /// Returns the base backup's label.
    pub fn label(&self) -> &str {
        &self.base.label
    }

    pub(super) fn reach(&self) -> Reach {
        Reach::new(self.label().to_owned(), self.mark)
    }

    /// Returns its whole segments and its base backup, as a copy of the series should have them.
    pub(super) fn in_series(&self, series: &Series) -> Window {
        let Window { base, anchor, .. } = self;
        Window {
            series: series.clone(),
            base: base.clone(),
            mark: *anchor,
            anchor: *anchor,
            tail: None,
        }
    }

    pub(super) fn tail_path(&self) -> Option<String> {
        let Tail { anchor, mark, .. } = self.tail.as_ref()?;
        Some(format!("{}/{TAILS}/{}/{}", self.series.root(), anchor.time_ms, mark.time_ms))
    }

    /// Returns whether a replay to the end of the archive may read a file, apart from the catalog.
    pub(crate) fn may_need(&self, path: &str) -> bool {
        if path.starts_with(&format!("{}/archive/db/", self.series.root())) {
            return *path >= *self.wal_range().0;
        }

        self.base_dirs().any(|dir| path.starts_with(&dir))
            || self.tail_path().is_some_and(|tail| tail == path)
    }

    /// Returns the timeline that a replay must follow, unless it is the base backup's.
    pub fn later_timeline(&self) -> Option<u32> {
        Some(self.mark.timeline).filter(|timeline| *timeline != self.base.timeline)
    }

    /// Returns whether the target lists all its WAL, and has the manifests of its base backups.
    pub(crate) fn is_present(&self) -> Result<bool> {
        let Window { series, base, anchor: mark, .. } = self;
        for label in base.references.iter().chain([&base.label]) {
            if !series.has(&format!("backup/db/{label}/backup.manifest"))? {
                return Ok(false);
            }
        }

        Ok(series.wal(base, *mark, mark.segment_at(base.start_lsn))?.is_some())
    }

    /// Returns the paths in the target of its first and its last whole segment, without their checksums.
    pub(super) fn wal_range(&self) -> (String, String) {
        let Window { series, base, anchor, .. } = self;
        let path = |timeline: u32, segment: u64| {
            let name = Chain::new(Mark { timeline, ..*anchor }, "").name(segment);
            format!("{}/{}/{}/{name}", series.root(), base.wal_dir, &name[..DIR_NAME_BYTES])
        };

        let first = path(base.timeline, anchor.segment_at(base.start_lsn));
        (first, path(anchor.timeline, anchor.segment()))
    }

    /// Returns the prefixes in the target of the base backups whose files it needs.
    pub(super) fn base_dirs(&self) -> impl Iterator<Item = String> {
        let labels = self.base.references.iter().chain([&self.base.label]);
        labels.map(|label| format!("{}/backup/db/{label}/", self.series.root()))
    }

    /// Returns the directories of the WAL and of the base backups, each with a path that sorts before its files.
    pub(super) fn starts(&self) -> [(String, String); 2] {
        let root = self.series.root();
        let full = self.base.references.first().unwrap_or(&self.base.label);
        [
            (format!("{root}/archive/db"), self.wal_range().0),
            (format!("{root}/backup/db"), format!("{root}/backup/db/{full}")),
        ]
    }

    /// Returns the name and the content of the segment that leads from [these](Window::files) to the
    /// mark, unless they have it whole.
    pub fn open_segment(&self, files: &[String]) -> Option<(String, &[u8])> {
        let tail = self.tail.as_ref().filter(|tail| !tail.segment.is_empty())?;
        let name = Chain::new(tail.mark, "").name(tail.mark.segment());
        let prefix = format!("{}/{}/{name}-", self.base.wal_dir, &name[..DIR_NAME_BYTES]);

        if files.iter().any(|file| file.starts_with(&prefix)) {
            return None;
        }
        Some((format!("{prefix}{}.gz", tail.checksum), tail.segment.as_slice()))
    }

    /// Returns the files that pgBackRest needs besides the [open segment](Window::open_segment). With
    /// `to_end`, they include all later segments that follow without a gap.
    pub fn files(&self, to_end: bool) -> Result<Vec<String>> {
        let Window { series, base, anchor: mark, .. } = self;
        let first = mark.segment_at(base.start_lsn);
        let gap = || BackupError::damaged(&base.wal_dir, "WAL that was archived is missing");
        let mut files = series.wal(base, *mark, first)?.ok_or_else(gap)?;
        if !to_end {
            let segments = mark.segment().saturating_sub(first) as usize + 1;
            files.truncate(segments + usize::from(self.later_timeline().is_some()));
        }
        for label in base.references.iter().chain([&base.label]) {
            let stored = series.walk(&format!("backup/db/{label}"))?.into_iter();
            files.extend(stored.map(|(name, _)| name).filter(|name| !Series::is_part(name)));
            // If the backup is gone, reading this file fails before anything is replaced.
            files.push(format!("backup/db/{label}/backup.manifest"));
        }
        files.extend([BACKUP_INFO, ARCHIVE_INFO].map(String::from));
        files.sort();
        files.dedup();
        Ok(files)
    }

    /// Joins the windows that overlap, and returns the first and last time of each span.
    pub fn spans(windows: &[Window]) -> Vec<(u64, u64)> {
        let mut spans: Vec<(u64, u64)> = Vec::new();
        for window in windows.iter().filter(|window| window.covers(window.start_ms())) {
            let start = window.start_ms();
            let end = window.mark.time_ms;
            match spans.last_mut() {
                Some(last) if (last.0..=last.1).contains(&start) => last.1 = last.1.max(end),
                _ => spans.push((start, end)),
            }
        }
        spans
    }
}
