//! The names of files, which are the same on a node's disk and in the object store.

use std::collections::BTreeMap;
use synod_events::{Block, Error, Kind, Labels, NANOS_PER_MS, label, millis, nanos};

const SUFFIX: &str = ".parquet";
const HORIZON_PREFIX: &str = "deleted-before-";
const APPLICATION_BYTES_MAX: usize = 128;

/// The events of one application and kind.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Serialize, serde::Deserialize)]
pub struct Partition {
    pub application: String,
    pub kind: Kind,
}

impl Partition {
    /// Returns the partition of a stream.
    pub fn of(labels: &Labels) -> Result<Partition, Error> {
        let [application, kind] =
            [label::APPLICATION, label::KIND].map(|name| labels.get(name).map_or("", |it| it));
        Partition::parse(application, kind).ok_or_else(|| {
            Error::Invalid(format!("{application:?} and {kind:?} are no application and kind"))
        })
    }

    pub(crate) fn parse(application: &str, kind: &str) -> Option<Partition> {
        // It becomes a directory's name.
        let is_name = (1..=APPLICATION_BYTES_MAX).contains(&application.len())
            && !application.starts_with('.')
            && application.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));

        let kind = Kind::parse(kind).filter(|_| is_name)?;
        Some(Partition { application: application.to_owned(), kind })
    }

    /// Returns the start of the keys of its files.
    pub fn prefix(&self) -> String {
        format!("{}/{}/", self.application, self.kind.name())
    }

    /// Returns the key of the empty file that says up to which age a budget has deleted its files.
    pub fn horizon_key(&self, before_ms: u64) -> String {
        format!("{}{HORIZON_PREFIX}{before_ms}", self.prefix())
    }
}

/// `APPLICATION/KIND/OLDEST-NEWEST-SEALED-WRITER-FIRST-LAST-REVISION.parquet`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct FileName {
    pub partition: Partition,
    /// The store that has numbered its events.
    pub writer: u64,
    /// The inclusive range of their numbers.
    pub first: u64,
    pub last: u64,
    /// Rises when events are deleted from it.
    pub revision: u32,
    /// The inclusive range of their times, and of the arrivals of those that are dated ahead, ms.
    pub oldest_ms: u64,
    pub newest_ms: u64,
    pub sealed_ms: u64,
}

impl FileName {
    /// Names the file for blocks whose events are numbered. Returns `None` if they have no events.
    pub fn of<'a>(
        partition: Partition,
        writer: u64,
        blocks: impl Iterator<Item = &'a Block> + Clone,
        sealed_ms: u64,
    ) -> Option<FileName> {
        let blocks = blocks.filter(|block| !block.is_empty());
        let times = blocks.clone().filter_map(Block::time_bounds);

        Some(FileName {
            partition,
            writer,
            first: blocks.clone().map(|block| block.row(0).sequence).min()?,
            last: blocks.clone().map(|block| block.row(block.len() - 1).sequence).max()?,
            revision: 0,
            oldest_ms: millis(blocks.clone().filter_map(Block::earliest_ns).min()?),
            newest_ms: millis(times.map(|(_, newest)| newest).max()?),
            sealed_ms,
        })
    }

    /// Names the file that replaces consecutive files.
    pub(crate) fn covering<'a>(names: impl Iterator<Item = &'a FileName>) -> Option<FileName> {
        names.cloned().reduce(|all, next| FileName {
            last: next.last,
            revision: all.revision.max(next.revision),
            oldest_ms: all.oldest_ms.min(next.oldest_ms),
            newest_ms: all.newest_ms.max(next.newest_ms),
            sealed_ms: all.sealed_ms.max(next.sealed_ms),
            ..all
        })
    }

    pub fn key(&self) -> String {
        let FileName { writer, first, last, revision, oldest_ms, newest_ms, sealed_ms, .. } = self;
        let prefix = self.partition.prefix();
        format!(
            "{prefix}{oldest_ms:013}-{newest_ms:013}-{sealed_ms:013}-{writer:016x}-{first:x}-{last:x}-{revision}{SUFFIX}"
        )
    }

    fn parse(partition: Partition, name: &str) -> Option<FileName> {
        let mut parts = name.strip_suffix(SUFFIX)?.split('-');
        let mut next = |radix| u64::from_str_radix(parts.next()?, radix).ok();

        Some(FileName {
            partition,
            oldest_ms: next(10)?,
            newest_ms: next(10)?,
            sealed_ms: next(10)?,
            writer: next(16)?,
            first: next(16)?,
            last: next(16)?,
            revision: next(10)?.try_into().ok()?,
        })
    }

    /// Returns the inclusive range of its events' times, ns.
    pub fn times(&self) -> (i64, i64) {
        (nanos(self.oldest_ms), nanos(self.newest_ms).saturating_add(NANOS_PER_MS - 1))
    }

    /// Returns the time from which its age counts. Two clocks must be behind to make it too early.
    pub fn age_from_ms(&self) -> u64 {
        self.sealed_ms.max(self.newest_ms)
    }

    /// Returns whether it makes another file obsolete.
    pub fn covers(&self, other: &FileName) -> bool {
        let is_same_range = self.first == other.first && self.last == other.last;

        self.partition == other.partition
            && self.writer == other.writer
            && self.first <= other.first
            && other.last <= self.last
            && (!is_same_range || self.revision > other.revision)
    }
}

/// The contents of a directory or of a bucket.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Listing {
    /// The files that count, in order, with their sizes.
    pub files: Vec<(FileName, u64)>,
    /// The time before which a budget has deleted each partition's files, ms.
    pub horizons: BTreeMap<Partition, u64>,
    /// The keys of files and horizons that others have replaced.
    pub obsolete: Vec<String>,
    /// The keys that are none of these.
    pub foreign: Vec<String>,
}

impl Listing {
    /// Reads keys with their sizes.
    pub fn new(keys: impl IntoIterator<Item = (String, u64)>) -> Listing {
        let mut listing = Listing::default();
        let mut files = Vec::new();
        for (key, bytes) in keys {
            match Entry::parse(&key) {
                Some(Entry::File(name)) => files.push((name, bytes)),
                Some(Entry::Horizon(partition, before_ms)) => {
                    listing.add_horizon(partition, before_ms)
                }
                None => listing.foreign.push(key),
            }
        }

        // A file sorts before those that it covers.
        files.sort_by_cached_key(|(name, _)| {
            (name.partition.clone(), name.writer, name.first, !name.last, !name.revision)
        });
        for (name, bytes) in files {
            match listing.files.last() {
                Some((previous, _)) if previous.covers(&name) => listing.obsolete.push(name.key()),
                _ => listing.files.push((name, bytes)),
            }
        }
        listing
    }

    fn add_horizon(&mut self, partition: Partition, before_ms: u64) {
        let known = self.horizons.entry(partition.clone()).or_insert(before_ms);
        if *known != before_ms {
            self.obsolete.push(partition.horizon_key(before_ms.min(*known)));
            *known = before_ms.max(*known);
        }
    }
}

enum Entry {
    File(FileName),
    Horizon(Partition, u64),
}

impl Entry {
    fn parse(key: &str) -> Option<Entry> {
        let (application, rest) = key.split_once('/')?;
        let (kind, name) = rest.split_once('/')?;
        let partition = Partition::parse(application, kind)?;

        match name.strip_prefix(HORIZON_PREFIX) {
            Some(before_ms) => Some(Entry::Horizon(partition, before_ms.parse().ok()?)),
            None => FileName::parse(partition, name).filter(|it| it.key() == key).map(Entry::File),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub fn name(application: &str, first: u64, last: u64, time_ms: u64) -> FileName {
        FileName {
            partition: Partition { application: application.into(), kind: Kind::Log },
            writer: 7,
            first,
            last,
            revision: 0,
            oldest_ms: time_ms,
            newest_ms: time_ms,
            sealed_ms: time_ms,
        }
    }

    #[test]
    fn only_the_covering_files_count() {
        let merged = name("shop", 1, 9, 5);
        let rewritten = FileName { revision: 1, ..name("shop", 10, 12, 6) };
        let of_another_store = FileName { writer: 8, ..name("shop", 2, 3, 5) };
        let replaced = [name("shop", 1, 4, 5), name("shop", 5, 9, 5), name("shop", 10, 12, 6)];

        let current = [merged, rewritten, of_another_store];
        let keys = replaced.iter().chain(&current).map(FileName::key);
        let others =
            ["shop/log/deleted-before-9", "shop/log/deleted-before-10", "web/1-2-3.jsonl.gz"];
        let listing = Listing::new(keys.chain(others.map(String::from)).map(|key| (key, 1)));

        assert_eq!(listing.files, current.map(|name| (name, 1)));
        assert_eq!(listing.obsolete[0], "shop/log/deleted-before-9");
        assert_eq!(listing.obsolete[1..], replaced.map(|name| name.key()));
        assert_eq!(Vec::from_iter(listing.horizons.into_values()), [10]);
        assert_eq!(listing.foreign, ["web/1-2-3.jsonl.gz"]);
    }

    #[test]
    fn an_application_cannot_leave_its_directory() {
        for application in ["", "..", "a/b", "商店"] {
            assert_eq!(Partition::parse(application, "log"), None);
        }
    }
}
