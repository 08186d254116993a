//! The backups of one cluster in order, and what follows from comparing them: the last copy of each
//! volume, and the data that has shrunk.

use crate::{Dump, InstanceVolumes, Manifest};
use std::collections::BTreeMap;
use std::fmt;

/// A backup that is dated further ahead than this was made by a wrong clock, or is read by one.
pub const CLOCK_SKEW_MAX_MS: u64 = 10 * 60_000;
/// The sizes below which a change is too small to count as a shrinkage.
const KEYS_MIN: u64 = 100;
const OBJECT_BYTES_MIN: u64 = 1 << 20;
const DUMP_BYTES_MIN: u64 = 1 << 10;
/// Queues and caches shrink all the time, and are copied without being asked for.
const FILE_BYTES_MIN: u64 = 16 << 20;

/// The IDs of backups whose manifests cannot be read, each with the reason.
pub type Unreadable = BTreeMap<String, String>;

/// The backups of one cluster, oldest first.
pub struct History {
    backups: Vec<Manifest>,
    unreadable: Unreadable,
    now_ms: u64,
    /// How much of that time is only a jump of the clock.
    clock_jump_ms: u64,
}

/// A dump, and the backup that holds it.
#[derive(Clone, Copy, Debug)]
pub struct VolumeCopy<'a> {
    pub backup: &'a Manifest,
    /// The volumes that the dump covers.
    pub volumes: &'a InstanceVolumes,
    pub dump: &'a Dump,
}

/// A part of a cluster's data whose size is compared between backups.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Part {
    Keys,
    Objects,
    /// A volume, as `NAME/NUMBER`.
    Volume(String),
}

/// A backup in which some data has less than half the size that it had before.
#[derive(Clone, Debug)]
pub struct Shrinkage<'a> {
    /// The last backup with the larger data.
    pub larger: &'a Manifest,
    /// The first backup with the smaller data.
    pub smaller: &'a Manifest,
    part: Part,
    sizes: (u64, u64),
}

impl Shrinkage<'_> {
    /// Returns whether the data that shrank is this copy.
    pub fn concerns(&self, copy: &VolumeCopy<'_>) -> bool {
        let is_covered = |label: &String| copy.volumes.labels().contains(label);
        self.smaller.id == copy.backup.id && matches!(&self.part, Part::Volume(v) if is_covered(v))
    }
}

impl fmt::Display for Shrinkage<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (before, after) = self.sizes;
        match &self.part {
            Part::Keys => write!(f, "the cluster shrank from {before} to {after} keys")?,
            Part::Objects => write!(f, "the objects shrank from {before} to {after} bytes")?,
            Part::Volume(label) if after == 0 => write!(f, "volume {label} was removed")?,
            Part::Volume(label) => {
                write!(f, "the dump of volume {label} shrank from {before} to {after} bytes")?;
            }
        }
        write!(f, " since backup {}", self.larger.id)
    }
}

/// Returns the size of each part of a backup, or `None` for a volume without a dump.
fn sizes(backup: &Manifest) -> BTreeMap<Part, Option<u64>> {
    let mut sizes = BTreeMap::from([
        (Part::Keys, Some(backup.keys())),
        (Part::Objects, Some(backup.blob_bytes)),
    ]);
    for volumes in &backup.volumes {
        for label in volumes.labels() {
            let size = sizes.entry(Part::Volume(label)).or_default();
            *size = size.or(volumes.dump().map(|dump| dump.content_bytes()));
        }
    }
    sizes
}

impl History {
    /// Groups backups by their series: a cluster's, or an application's.
    pub fn by_cluster(backups: Vec<Manifest>, now_ms: u64) -> BTreeMap<String, History> {
        History::grouped(backups, |backup| &backup.cluster, now_ms)
    }

    pub(crate) fn grouped(
        backups: Vec<Manifest>,
        group: fn(&Manifest) -> &str,
        now_ms: u64,
    ) -> BTreeMap<String, History> {
        let mut clusters: BTreeMap<String, Vec<Manifest>> = BTreeMap::new();
        for backup in backups {
            clusters.entry(group(&backup).to_owned()).or_default().push(backup);
        }
        clusters.into_iter().map(|(id, backups)| (id, History::new(backups, now_ms))).collect()
    }

    /// Orders one cluster's backups by date. A backup that is dated in the future comes first if
    /// another has a higher revision, which proves the date wrong without trusting any clock.
    pub fn new(mut backups: Vec<Manifest>, now_ms: u64) -> History {
        let mut history = History {
            backups: Vec::new(),
            unreadable: Unreadable::new(),
            now_ms,
            clock_jump_ms: 0,
        };
        let past = backups.iter().filter(|backup| !history.is_in_future(backup));
        let revision = past.map(Manifest::revision).max();
        backups.sort_by_cached_key(|backup| {
            let is_superseded = history.is_in_future(backup) && Some(backup.revision()) < revision;
            (!is_superseded, backup.id.clone())
        });
        history.backups = backups;
        history
    }

    /// Returns the backups, oldest first.
    pub fn backups(&self) -> &[Manifest] {
        &self.backups
    }

    pub(crate) fn preceded_by(mut self, mut earlier: Vec<Manifest>) -> History {
        earlier.append(&mut self.backups);
        History { backups: earlier, ..self }
    }

    pub(crate) fn lacking(self, unreadable: Unreadable) -> History {
        History { unreadable, ..self }
    }

    /// Returns the backups that may belong to this history, and may have copies that it lacks.
    pub fn unreadable(&self) -> &Unreadable {
        &self.unreadable
    }

    /// Drops the backups that follow the one with this ID.
    pub fn ending_with(mut self, id: &str) -> History {
        let position = self.backups.iter().position(|backup| backup.id == id);
        self.backups.truncate(position.map_or(0, |position| position + 1));
        self
    }

    /// Drops the backups that were made before this revision of the keyspace.
    pub fn since(mut self, revision: i64) -> History {
        self.backups.retain(|backup| backup.revision() >= revision);
        self
    }

    /// Drops the dumps, or the copies of files.
    pub fn of_kind(mut self, is_files: bool) -> History {
        for backup in &mut self.backups {
            backup.volumes.retain(|v| v.is_files == is_files || v.dump().is_none());
        }
        self
    }

    pub(crate) fn is_in_future(&self, backup: &Manifest) -> bool {
        backup.created_ms() > self.now_ms.saturating_add(CLOCK_SKEW_MAX_MS)
    }

    /// Returns the time since a backup began, in ms.
    pub fn age_ms(&self, backup: &Manifest) -> u64 {
        self.now_ms.saturating_sub(backup.created_ms())
    }

    pub(crate) fn set_clock_jump(&mut self, clock_jump_ms: u64) {
        self.clock_jump_ms = clock_jump_ms;
    }

    /// Returns the time by which backups expire. A command that is run by hand knows of no jumps, so
    /// the latest backup has to confirm its clock.
    pub(crate) fn expiry_time_ms(&self) -> u64 {
        let latest_ms = self.backups.iter().map(Manifest::created_ms).max().unwrap_or_default();
        self.now_ms.saturating_sub(self.clock_jump_ms).min(latest_ms)
    }

    /// Returns the newest dump of the volume that was created at `created_ms`. If it has none,
    /// returns the newest dump of any volume with that name, which it may have replaced.
    pub fn last_copy(
        &self,
        name: &str,
        instance: u32,
        created_ms: Option<u64>,
    ) -> Option<VolumeCopy<'_>> {
        let copies = self.backups.iter().rev().flat_map(|backup| {
            backup.dumps().map(move |(volumes, dump)| VolumeCopy { backup, volumes, dump })
        });
        let mut namesakes = copies.filter(|copy| {
            copy.volumes.instance == instance && copy.volumes.names.iter().any(|n| n == name)
        });
        let is_same = |copy: &VolumeCopy<'_>| {
            created_ms.is_some_and(|created_ms| copy.is_of(name, created_ms))
        };
        namesakes.clone().find(is_same).or_else(|| namesakes.next())
    }

    /// Compares each part of each backup with its previous copy.
    pub fn shrinkages(&self) -> Vec<Shrinkage<'_>> {
        let mut last = BTreeMap::<Part, (&Manifest, u64)>::new();
        let mut found = Vec::new();
        for backup in &self.backups {
            let mut sizes = sizes(backup);
            let is_whole = backup.application().is_none();
            sizes.retain(|part, _| is_whole || matches!(part, Part::Volume(_)));
            for removed in last.keys().filter(|_| is_whole) {
                sizes.entry(removed.clone()).or_insert(Some(0));
            }
            for (part, size) in sizes {
                let Some(size) = size else { continue };
                let Some((larger, before)) = last.insert(part.clone(), (backup, size)) else {
                    continue;
                };
                let is_files = |backup: &Manifest, label: &String| {
                    let copy = backup.dumps().find(|(v, _)| v.labels().contains(label));
                    copy.map(|(volumes, _)| volumes.is_files)
                };
                let significant = match &part {
                    Part::Keys => KEYS_MIN,
                    Part::Objects => OBJECT_BYTES_MIN,
                    Part::Volume(label) => match (is_files(larger, label), is_files(backup, label))
                    {
                        // A database's files are far larger than its dump.
                        (Some(true), Some(false)) => continue,
                        (Some(true), _) => FILE_BYTES_MIN,
                        _ => DUMP_BYTES_MIN,
                    },
                };
                if before >= significant && size < before / 2 {
                    found.push(Shrinkage { larger, smaller: backup, part, sizes: (before, size) });
                }
            }
        }
        found
    }
}

impl VolumeCopy<'_> {
    /// Returns whether this is a copy of the volume that was created at `created_ms`, and not of a
    /// namesake. If a backup does not say, its date decides.
    pub fn is_of(&self, name: &str, created_ms: u64) -> bool {
        match self.volumes.created_ms.get(name) {
            Some(saved_ms) => *saved_ms == created_ms,
            None => self.backup.created_ms() >= created_ms,
        }
    }
}
