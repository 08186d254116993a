//! Converts the segments of the log archive, which a bucket or a backup may still have.
//!
//! A segment has lines of one job as gzipped JSON. Its key is `JOB/FIRST-LAST-UNIQUE.jsonl.gz`, with
//! the times of its oldest and newest line. A job's requests are under `JOB@access`.
//!
//! **Invariant**: the names of a segment's files depend only on its key, and it is deleted after
//! they are written. So an interrupted conversion loses and repeats nothing.

use crate::errors::ErrorFinder;
use crate::ingest::masked;
use crate::{Bucket, Events, requests, unavailable};
use flate2::bufread::MultiGzDecoder;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read};
use std::sync::Arc;
use synod_event_store::{FileName, Listing, Partition};
use synod_events::{Block, Dropped, Error, Kind, Labels, Row, label, nanos};
use synod_jobs_logs::{ACCESS_SUFFIX, LogLine, OutputStream, parse_run};

const SUFFIX: &str = ".jsonl.gz";
/// The maximum size of a segment, before and after its decompression.
pub const SEGMENT_BYTES_MAX: usize = 4 << 20;
const EXPANDED_BYTES_MAX: u64 = 256 << 20;

/// Returns the labels that say whose a run, `JOB.TASK.TOKEN`, is.
pub type OwnerOfRun = dyn Fn(&str) -> Labels + Send + Sync;

pub(crate) fn has_segments(listing: &Listing) -> bool {
    listing.foreign.iter().any(|key| key.ends_with(SUFFIX))
}

/// Returns a segment's lines, and why it has no more if it is damaged.
pub fn read_segment(segment: &[u8]) -> (Vec<LogLine>, Option<String>) {
    let mut lines = Vec::new();
    for record in BufReader::new(MultiGzDecoder::new(segment).take(EXPANDED_BYTES_MAX)).lines() {
        match record.and_then(|record| Ok(serde_json::from_str(&record)?)) {
            Ok(line) => lines.push(line),
            Err(e) => return (lines, Some(e.to_string())),
        }
    }
    (lines, None)
}

/// Turns lines into events, with one block for each stream.
pub fn to_blocks(mut lines: Vec<LogLine>, owner_of: &OwnerOfRun) -> Vec<Block> {
    lines.sort_by(|a, b| (&a.run, a.stream, a.offset).cmp(&(&b.run, b.stream, b.offset)));

    let mut blocks = Vec::new();
    for stream in lines.chunk_by(|a, b| a.run == b.run && a.stream == b.stream) {
        let LogLine { run, stream: name, .. } = &stream[0];
        match parse_run(run).is_some_and(|(job, _)| job.ends_with(ACCESS_SUFFIX)) {
            true => {
                blocks.extend(request_blocks(stream, owner_of(&run.replace(ACCESS_SUFFIX, ""))))
            }
            false => blocks.push(log_block(stream, *name, owner_of(run))),
        }
    }
    blocks
}

fn log_block(lines: &[LogLine], stream: OutputStream, mut labels: Labels) -> Block {
    labels.insert(label::STREAM.into(), stream.name().into());

    let mut block = Block::new(Kind::Log, labels);
    block.source = stream.source(&lines[0].run);
    for line in lines {
        let row = Row { time_ns: nanos(line.time_ms), position: line.offset, ..Row::default() };
        block.push_written(row, line.text.as_bytes());
    }
    block
}

fn request_blocks(lines: &[LogLine], mut labels: Labels) -> Vec<Block> {
    labels.retain(|name, _| [label::APPLICATION, label::SERVICE].contains(&name.as_str()));

    let mut blocks = vec![Block::new(Kind::Request, labels.clone())];
    for line in lines {
        if let Some(amount) = requests::dropped(&line.text) {
            let until_ms = line.time_ms;
            let dropped = Dropped { missing: Kind::Request, from_ms: 0, until_ms, amount };
            blocks.push(dropped.to_block(labels.clone(), "", 0));
            continue;
        }

        let fields = &requests::fields(&line.text);
        blocks[0].push(Row { time_ns: nanos(line.time_ms), fields, ..Row::default() });
    }
    blocks
}

/// The lines of a job that were converted lately. The archive may have a line in two segments.
type Seen = BTreeSet<(u64, String, OutputStream, u64)>;

impl Events {
    /// Converts all segments in the bucket. Only the leader calls it.
    pub async fn convert_archive(&self, owner_of: Arc<OwnerOfRun>) -> Result<(), Error> {
        let Some(bucket) = self.bucket() else { return Ok(()) };
        let mut keys = Listing::new(bucket.list(String::new()).await.map_err(unavailable)?).foreign;
        keys.retain(|key| key.ends_with(SUFFIX));
        keys.sort();

        let mut result = Ok(());
        for of_job in keys.chunk_by(|a, b| a.split('/').next() == b.split('/').next()) {
            let mut seen = Seen::new();
            for key in of_job {
                // One segment that cannot be read must not hold up the others.
                result = result.and(self.convert(&*bucket, key, owner_of.clone(), &mut seen).await);
            }
        }
        result
    }

    /// Returns whether the bucket has segments.
    pub async fn has_archive(&self) -> Result<bool, Error> {
        let Some(bucket) = self.bucket() else { return Ok(false) };
        Ok(has_segments(&Listing::new(bucket.list(String::new()).await.map_err(unavailable)?)))
    }

    async fn convert(
        &self,
        bucket: &dyn Bucket,
        key: &str,
        owner_of: Arc<OwnerOfRun>,
        seen: &mut Seen,
    ) -> Result<(), Error> {
        let newest_ms = key.rsplit('-').nth(1).and_then(|time| time.parse::<u64>().ok());
        if newest_ms.is_some_and(|newest_ms| newest_ms < self.expiry_ms()) {
            return bucket.delete(key.to_owned()).await.map_err(unavailable);
        }

        let segment = bucket.get(key.to_owned()).await.map_err(unavailable)?;
        let (mut lines, damage) = self.run_blocking(move |_| Ok(read_segment(&segment))).await?;
        if let Some(error) = damage {
            tracing::warn!(
                key,
                error,
                "a segment of the log archive is damaged; converting its first lines"
            );
        }

        // The keys are in the order of their oldest lines.
        let oldest_ms = lines.iter().map(|line| line.time_ms).min().unwrap_or(0);
        seen.retain(|(time_ms, ..)| *time_ms >= oldest_ms);
        let mut new = Seen::new();
        lines.retain(|line| {
            let identity = (line.time_ms, line.run.clone(), line.stream, line.offset);
            !seen.contains(&identity) && new.insert(identity)
        });

        let writer = synod_base::hash64(&[key.as_bytes()]);
        let files =
            self.run_blocking(move |events| events.files_of(to_blocks(lines, &*owner_of), writer));
        for (name, file) in files.await? {
            bucket.put(name.key(), file.into()).await.map_err(unavailable)?;
        }

        seen.append(&mut new);
        bucket.delete(key.to_owned()).await.map_err(unavailable)
    }

    fn files_of(&self, blocks: Vec<Block>, writer: u64) -> Result<Vec<(FileName, Vec<u8>)>, Error> {
        let secrets = self.0.cluster.secrets().map_err(Error::Unavailable)?;

        let mut partitions = BTreeMap::<Partition, Vec<Block>>::new();
        let mut next = 0;
        for block in blocks {
            let mut finder = ErrorFinder::new(&block);
            block.rows().for_each(|row| finder.push(row));
            let errors = finder.finish().map(|found| found.to_block(&secrets));

            for mut block in [masked(&block, &secrets)].into_iter().chain(errors) {
                block.assign_sequences(next);
                next += block.len() as u64;
                partitions.entry(Partition::of(&block.labels)?).or_default().push(block);
            }
        }

        let mut files = Vec::new();
        for (partition, blocks) in partitions {
            let Some(name) = FileName::of(partition, writer, blocks.iter(), 0) else { continue };
            let name =
                FileName { first: 0, last: u64::from(u32::MAX), sealed_ms: name.newest_ms, ..name };
            files.push((name, synod_event_store::encode(&blocks).map_err(unavailable)?));
        }
        Ok(files)
    }
}
