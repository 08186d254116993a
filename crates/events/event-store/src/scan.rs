//! Runs a plan over heads and files, on several threads.

use crate::parquet::{Reader, unreadable};
use crate::{FileName, LocalFile, Partition, Snapshot};
use bytes::Bytes;
use parquet::file::reader::ChunkReader;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use synod_events::{Block, Collected, Collector, Error, Gap, LineMask, Plan};

/// The maximum number of threads of one scan. Each holds one decoded row group.
const THREADS_MAX: usize = 4;
/// Files that are smaller than this together are not worth another thread.
const THREAD_BYTES_MIN: u64 = 256 << 10;
/// A file up to this size is read in one call, instead of with four for each of its pages.
const WHOLE_READ_BYTES_MAX: u64 = 64 << 10;

/// The result of a scan, and what it could not read.
pub struct Scanned {
    pub collected: Collected,
    pub gaps: Vec<Gap>,
}

/// Runs one scan of a plan.
pub struct Scanner<'a> {
    pub plan: &'a Plan,
    pub scan: usize,
    pub mask: Option<&'a LineMask>,
    /// Ends the scan when it is set.
    pub is_cancelled: &'a AtomicBool,
}

enum Contents<'a> {
    OnDisk(&'a LocalFile),
    InMemory(&'a Bytes),
}

struct Input<'a> {
    name: &'a FileName,
    bytes: u64,
    contents: Contents<'a>,
}

impl Scanner<'_> {
    fn collector(&self) -> Collector<'_> {
        Collector::new(self.plan, self.scan, self.mask)
    }

    fn reads(&self, partition: &Partition) -> bool {
        self.plan.reads_kind(self.scan, partition.kind)
            && self.plan.reads_application(self.scan, &partition.application)
    }

    pub fn snapshot(&self, snapshot: &Snapshot) -> Result<Scanned, Error> {
        let new_collector = || self.collector().for_writer(snapshot.writer);

        let mut collector = new_collector();
        for (_, block) in snapshot.heads.iter().rev().filter(|(key, _)| self.reads(key)) {
            let last = block.row(block.len() - 1).sequence;
            if block.time_bounds().is_some_and(|(from, to)| collector.could_use(from, to, last)) {
                collector.add(&block.labels, &**block, 0..block.len())?;
            }
        }

        let inputs = snapshot.files.iter().map(|file| Input {
            name: &file.name,
            bytes: file.bytes,
            contents: Contents::OnDisk(file),
        });
        self.run(inputs.collect(), collector, &new_collector)
    }

    /// Scans files from the object store.
    pub fn files(&self, files: &[(FileName, Bytes)]) -> Result<Scanned, Error> {
        let inputs = files.iter().map(|(name, bytes)| Input {
            name,
            bytes: bytes.len() as u64,
            contents: Contents::InMemory(bytes),
        });
        self.run(inputs.collect(), self.collector(), &|| self.collector())
    }

    fn run<'c>(
        &self,
        mut inputs: Vec<Input<'_>>,
        collector: Collector<'c>,
        new_collector: &(dyn Fn() -> Collector<'c> + Sync),
    ) -> Result<Scanned, Error> {
        inputs
            .retain(|input| self.reads(&input.name.partition) && could_use(&collector, input.name));
        inputs.sort_by_key(|input| nearest_first(self.plan, input.name.times()));

        let bytes: u64 = inputs.iter().map(|input| input.bytes).sum();
        let threads = match bytes < THREAD_BYTES_MIN {
            true => 1,
            false => std::thread::available_parallelism().map_or(1, usize::from),
        };

        let next = AtomicUsize::new(0);
        let work = |mut collector: Collector<'c>| -> Result<Scanned, Error> {
            let mut gaps = Vec::new();
            while let Some(input) = inputs.get(next.fetch_add(1, Relaxed)) {
                match self.read(input, &mut collector) {
                    Err(Error::Unreadable(reason)) => {
                        gaps.push(Gap::Unreadable {
                            reason: format!("{}: {reason}", input.name.key()),
                        });
                    }
                    other => other.inspect_err(|_| next.store(inputs.len(), Relaxed))?,
                }
            }
            Ok(Scanned { collected: collector.finish(), gaps })
        };

        std::thread::scope(|scope| {
            let helpers = 1..threads.min(THREADS_MAX).min(inputs.len());
            let helpers = Vec::from_iter(helpers.map(|_| scope.spawn(|| work(new_collector()))));

            let mut all: Scanned = work(collector)?;
            for helper in helpers {
                let part =
                    helper.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
                all.collected.merge(part.collected)?;
                all.gaps.extend(part.gaps);
            }
            Ok(all)
        })
    }

    fn read(&self, input: &Input<'_>, collector: &mut Collector<'_>) -> Result<(), Error> {
        if !could_use(collector, input.name) {
            return Ok(());
        }
        match input.contents {
            Contents::OnDisk(file) if input.bytes <= WHOLE_READ_BYTES_MAX => {
                self.read_file(input.name, Bytes::from(file.read().map_err(unreadable)?), collector)
            }
            Contents::OnDisk(file) => {
                self.read_file(input.name, file.open().map_err(unreadable)?, collector)
            }
            Contents::InMemory(bytes) => self.read_file(input.name, bytes.clone(), collector),
        }
    }

    fn read_file(
        &self,
        name: &FileName,
        source: impl ChunkReader + 'static,
        collector: &mut Collector<'_>,
    ) -> Result<(), Error> {
        let reader = Reader::open(source)?;
        let mut groups = Vec::from_iter(reader.groups());
        groups.sort_by_key(|group| nearest_first(self.plan, group.time_bounds()));

        for group in groups {
            if self.is_cancelled.load(Relaxed) {
                return Err(Error::Unavailable("the query was cancelled".into()));
            }

            let (from, to) = group.time_bounds();
            if !collector.could_use(from, to, name.last) {
                continue;
            }
            if let Some(id) = collector.required_trace_id()
                && !group.may_have_trace(id)?
            {
                continue;
            }

            if let Some(text) = collector.required_text(Some(name.partition.kind))
                && !group.may_contain(text)?
            {
                continue;
            }

            for (labels, rows) in group.streams()? {
                // Rights are checked by a file's name, so its rows must agree with that.
                if Partition::of(&labels).ok().as_ref() != Some(&name.partition) {
                    return Err(unreadable("it has events of another application or kind"));
                }
                collector.add(&labels, &group, rows)?;
            }
        }
        Ok(())
    }
}

fn could_use(collector: &Collector<'_>, name: &FileName) -> bool {
    let (from, to) = name.times();
    collector.could_use(from, to, name.last)
}

/// Orders time ranges so that a page of events fills up early, and rules out the rest.
pub fn nearest_first(plan: &Plan, (from, to): (i64, i64)) -> i64 {
    if plan.is_forward() { from } else { !to }
}

/// Removes the events that a log query selects, and adds their weights to `removed`. Returns `None`
/// if there are none.
pub fn without_matches(
    plan: &Plan,
    blocks: Vec<Block>,
    removed: &mut u64,
) -> Result<Option<Vec<Block>>, Error> {
    let mut has_matches = false;
    let mut remaining = Vec::new();
    for block in blocks {
        let matching = Collector::new(plan, 0, None).matching_rows(&block)?;
        *removed += matching.iter().map(|row| u64::from(block.row(*row).weight)).sum::<u64>();
        has_matches |= !matching.is_empty();

        let mut rows = 0..;
        remaining
            .push(block.filtered(|_| {
                rows.next().is_some_and(|row| matching.binary_search(&row).is_err())
            }));
    }
    Ok(has_matches.then_some(remaining))
}
