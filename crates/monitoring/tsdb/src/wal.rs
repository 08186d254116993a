//! The head's write-ahead log, and recovery from it.
//!
//! A record is a sequence of these entries:
//! - 1, number, count, (name, value)…: defines the labels of the series with this number.
//! - 4, timestamp, count, samples. Each sample is a varint that holds the value's length in its low
//!   four bits and, above them, the zigzag delta from the previous series number. That many bytes
//!   of the value follow, most significant first; omitted bytes are zero.
//! - 5, the same fields as 4: out-of-order samples.
//! - 6, timestamp, count, histograms. Each is a series number followed by the encoding in
//!   `head_histograms.rs`.
//!
//! Numbers, counts and (zigzag) timestamps are varints. Strings are length-prefixed.
//!
//! Series are defined again whenever samples enter a new block range. Earlier segments can then be
//! deleted once their samples are in blocks, because no later record depends on them.

use crate::head::{Head, SeriesId};
use crate::head_histograms;
use crate::replay::replay;
use crate::spill::ChunkSpiller;
use crate::spill_format::put_labels;
use crate::spill_recovery::SpillIndex;
use crate::varint::zigzag;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::thread::scope;
use synod_base::codec::put_varint;
use synod_promql::{Histogram, Labels};
use synod_wal::{Disk, Journal, JournalError, JournalOptions, Recovery};

pub(crate) const SERIES: u8 = 1;
pub(crate) const SAMPLES: u8 = 4;
pub(crate) const OUT_OF_ORDER: u8 = 5;
pub(crate) const HISTOGRAMS: u8 = 6;
/// A record is closed once it reaches this size, which is well below the segment size.
const RECORD_BYTES: usize = 1 << 20;

/// Records waiting to be written to the log.
#[derive(Default)]
pub struct LogBatch {
    records: Vec<Vec<u8>>,
    newest: i64,
}

impl LogBatch {
    /// Returns whether the batch has no records.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Returns the total size of the records.
    pub fn bytes(&self) -> usize {
        self.records.iter().map(Vec::len).sum()
    }
}

/// Statistics of a log replay.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReplayStats {
    /// Samples restored to the head.
    pub samples: u64,
    /// Restored samples that came from spill files.
    pub from_spill: u64,
    /// Samples skipped because they are already in blocks.
    pub in_blocks: u64,
    /// Samples dropped because their series was defined in a deleted segment or the head rejected
    /// them.
    pub skipped: u64,
    /// Whether a torn tail was truncated.
    pub truncated: bool,
}

/// The write-ahead log of a head. It has a single owner, and [`SeriesLog::write`] blocks.
pub struct SeriesLog<D: Disk> {
    journal: Journal<D>,
    /// Each segment's number and newest timestamp, oldest segment first.
    segments: VecDeque<(u64, i64)>,
}

/// Encodes appended samples into a batch for the log. It is owned alongside the head, so appends do
/// not need to lock the log.
#[derive(Default)]
pub struct LogBuffer {
    /// For each slot, the series already defined in the log.
    defined: Vec<Option<SeriesId>>,
    /// Start of the block range that contains the newest samples.
    block_start: i64,
    batch: LogBatch,
}

impl LogBuffer {
    /// Records in-order samples that share a timestamp.
    pub fn add(&mut self, head: &Head, timestamp_ms: i64, samples: &[(SeriesId, f64)]) {
        self.add_samples(head, SAMPLES, timestamp_ms, samples);
    }

    /// Records out-of-order samples that share a timestamp.
    pub fn add_late(&mut self, head: &Head, timestamp_ms: i64, samples: &[(SeriesId, f64)]) {
        self.add_samples(head, OUT_OF_ORDER, timestamp_ms, samples);
    }

    /// Records histograms that share a timestamp.
    pub fn add_histograms(
        &mut self,
        head: &Head,
        timestamp_ms: i64,
        samples: &[(SeriesId, Arc<Histogram>)],
    ) {
        if samples.is_empty() {
            return;
        }
        let mut out = self.begin_record(head, samples.iter().map(|(id, _)| *id));
        out.push(HISTOGRAMS);
        put_varint(&mut out, zigzag(timestamp_ms));
        put_varint(&mut out, samples.len() as u64);
        for (id, histogram) in samples {
            put_varint(&mut out, id.slot_number());
            head_histograms::put_histogram(&mut out, histogram);
        }
        self.batch.records.push(out);
        self.batch.newest = self.batch.newest.max(head.newest());
    }

    /// Takes the current record, and adds definitions for any of `series` that lack one.
    fn begin_record(&mut self, head: &Head, series: impl Iterator<Item = SeriesId>) -> Vec<u8> {
        let block = head.limits().block_start(head.newest());
        if block != self.block_start {
            self.block_start = block;
            self.redefine_all();
        }
        let mut out = match self.batch.records.pop() {
            Some(record) if record.len() < RECORD_BYTES => record,
            Some(full) => {
                self.batch.records.push(full);
                Vec::new()
            }
            None => Vec::new(),
        };
        for id in series {
            let slot = id.slot_number() as usize;
            if slot >= self.defined.len() {
                self.defined.resize(slot + 1, None);
            }
            if self.defined[slot].replace(id) == Some(id) {
                continue;
            }
            if let Some(labels) = head.labels(id) {
                put_definition(&mut out, id, &labels);
            }
            // One push can define more series than fit into a segment.
            if out.len() >= RECORD_BYTES {
                self.batch.records.push(std::mem::take(&mut out));
            }
        }
        out
    }

    fn add_samples(
        &mut self,
        head: &Head,
        kind: u8,
        timestamp_ms: i64,
        samples: &[(SeriesId, f64)],
    ) {
        if samples.is_empty() {
            return;
        }
        let mut out = self.begin_record(head, samples.iter().map(|(id, _)| *id));
        out.push(kind);
        put_varint(&mut out, zigzag(timestamp_ms));
        put_varint(&mut out, samples.len() as u64);
        let mut previous = 0;
        for (id, value) in samples {
            let number = id.slot_number() as i64;
            let bits = value.to_bits();
            let len = 8 - bits.trailing_zeros().min(64) as usize / 8;
            put_varint(&mut out, zigzag(number - previous) << 4 | len as u64);
            out.extend_from_slice(&bits.to_be_bytes()[..len]);
            previous = number;
        }
        self.batch.records.push(out);
        // Out-of-order samples reach blocks no later than the head's current newest samples.
        self.batch.newest = self.batch.newest.max(head.newest());
    }

    /// Takes the batch gathered since the last call.
    pub fn take(&mut self) -> LogBatch {
        std::mem::take(&mut self.batch)
    }

    /// Forces every series to be defined again, as in a new log.
    pub fn redefine_all(&mut self) {
        self.defined.fill(None);
    }
}

fn put_definition(out: &mut Vec<u8>, id: SeriesId, labels: &Labels) {
    out.push(SERIES);
    put_varint(out, id.slot_number());
    put_labels(out, labels);
}

impl<D: Disk> SeriesLog<D> {
    /// Opens the log in `disk` and replays it into the head.
    pub fn open(
        disk: D,
        options: JournalOptions,
        head: &mut Head,
    ) -> Result<(SeriesLog<D>, ReplayStats), JournalError> {
        SeriesLog::open_spilling(disk, options, head, None)
    }

    /// Like [`SeriesLog::open`], but reuses the chunks already in `spill` instead of replaying
    /// them, and spills further chunks during replay. See [`ChunkSpiller`].
    pub fn open_spilling(
        disk: D,
        options: JournalOptions,
        head: &mut Head,
        mut spill: Option<&mut ChunkSpiller>,
    ) -> Result<(SeriesLog<D>, ReplayStats), JournalError> {
        let mut segments: VecDeque<(u64, i64)> = VecDeque::new();
        let mut spill_index =
            spill.as_mut().map_or_else(SpillIndex::default, |spill| spill.take_index());
        spill_index.sort(head.floor());
        let (opened, mut recovered) =
            replay(head, &mut spill_index, spill.as_deref_mut(), |replay| {
                read_ahead(disk, options, |segment, records| {
                    let newest = records.into_iter().map(|record| replay.record(record)).last();
                    segments.extend(newest.map(|newest| (segment, newest)));
                })
            });
        if let Some(spill) = spill {
            spill.retain_confirmed(spill_index, opened.is_ok());
        }
        let (journal, recovery) = opened?;
        recovered.truncated = recovery.truncated_at.is_some();
        head.drop_expired();
        Ok((SeriesLog { journal, segments }, recovered))
    }

    /// Reopens the log for writing after a failure. Nothing is replayed, since the head already has
    /// the samples.
    pub fn reopen(
        disk: D,
        options: JournalOptions,
        newest: i64,
    ) -> Result<SeriesLog<D>, JournalError> {
        let (journal, _) = Journal::open_each(disk, 0, options, |_, _| {})?;
        let segments = journal.segments().iter().map(|segment| (*segment, newest)).collect();
        Ok(SeriesLog { journal, segments })
    }

    /// Writes a batch durably, and deletes segments whose samples are all before `oldest` and thus
    /// in blocks.
    pub fn write(&mut self, batch: &LogBatch, oldest: i64) -> Result<(), JournalError> {
        for record in &batch.records {
            let segment = self.journal.append([(0, &record[..])].into_iter())?;
            match self.segments.back_mut() {
                Some((last, newest)) if *last == segment => *newest = (*newest).max(batch.newest),
                _ => self.segments.push_back((segment, batch.newest)),
            }
        }
        while self.segments.len() > 1 && self.segments[0].1 < oldest {
            self.segments.pop_front();
            let first = self.segments[0].0;
            self.journal.drop_before(first)?;
        }
        Ok(())
    }

    /// Closes the log and returns its disk.
    pub fn into_disk(self) -> D {
        self.journal.into_disk()
    }
}

/// Opens a journal and passes each segment's records to `visit`, while another thread reads ahead.
/// At most three segments are in memory.
fn read_ahead<D: Disk>(
    disk: D,
    options: JournalOptions,
    mut visit: impl FnMut(u64, Vec<Bytes>),
) -> Result<(Journal<D>, Recovery), JournalError> {
    let (read, waiting) = sync_channel::<(u64, Vec<Bytes>)>(1);
    scope(|scope| {
        let reader = scope.spawn(move || {
            let mut current = (0, Vec::new());
            let opened = Journal::open_each(disk, 0, options, |segment, record| {
                if segment != current.0 {
                    let _ = read.send(std::mem::replace(&mut current, (segment, Vec::new())));
                }
                current.1.push(record.bytes);
            });
            // The receiver drains the channel, so this fails only if it panicked.
            let _ = read.send(current);
            opened
        });
        waiting.into_iter().for_each(|(segment, records)| visit(segment, records));
        reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::Limits;
    use synod_promql::{Matcher, Sample};
    use synod_wal::MemDisk;

    fn options() -> JournalOptions {
        JournalOptions { segment_bytes: 1 << 20, spares_max: 1 }
    }

    #[test]
    fn large_push_is_split_into_records_that_fit_a_segment() {
        let mut head = Head::new(Limits::default());
        let mut buffer = LogBuffer::default();
        let labels = |n: usize| Labels::new([("__name__", "m"), ("l", &*format!("{n:0>1000}"))]);
        let samples: Vec<_> = (0..3_000).map(|n| (head.series(&labels(n)).unwrap(), 1.0)).collect();
        buffer.add(&head, 1_000, &samples);
        let sizes: Vec<usize> = buffer.take().records.iter().map(Vec::len).collect();
        assert!(sizes.len() > 2 && sizes.iter().all(|size| *size < RECORD_BYTES + 20_000));
    }

    /// Opens the log as if samples older than the given time were in blocks.
    fn open(disk: MemDisk, floor: i64) -> (Head, SeriesLog<MemDisk>, ReplayStats) {
        let mut head = Head::new(Limits { block_range: 100_000, ..Limits::default() });
        head.raise_floor(floor);
        let (log, recovered) =
            SeriesLog::open(disk, options(), &mut head).expect("the stored data opens");
        (head, log, recovered)
    }

    /// Appends rounds of samples to 100 series, one second apart.
    fn fill(
        head: &mut Head,
        log: &mut SeriesLog<MemDisk>,
        gather: &mut LogBuffer,
        rounds: std::ops::Range<i64>,
    ) {
        for round in rounds {
            let mut accepted = Vec::new();
            for n in 0..100 {
                let n = format!("{n}");
                let id = head
                    .series(&Labels::new([("__name__", "m"), ("n", &n)]))
                    .expect("within the limit");
                let sample = Sample { timestamp_ms: round * 1_000, value: round as f64 };
                head.append(id, sample).expect("the sample is accepted");
                accepted.push((id, sample.value));
            }
            gather.add(head, round * 1_000, &accepted);
            // Simulate cutting blocks.
            if let Some(until) = head.next_cut() {
                head.raise_floor(until);
                head.trim(0..head.slots(), until, true);
            }
            log.write(&gather.take(), head.floor()).unwrap();
        }
    }

    fn head_counts(head: &Head) -> (usize, usize) {
        let series = head.select(&[Matcher::new("__name__", "=", "m").unwrap()], 0, i64::MAX);
        let series = series.expect("the data is intact");
        (series.len(), series.iter().map(|s| s.samples.len()).sum())
    }

    #[test]
    fn written_samples_survive_a_crash() {
        let (mut head, mut log, _) = open(MemDisk::default(), 0);
        let mut gather = LogBuffer::default();
        fill(&mut head, &mut log, &mut gather, 0..50);
        let mut disk = log.into_disk();
        disk.crash(|_, _| false);
        let (again, _, recovered) = open(disk, 0);
        assert_eq!(head_counts(&again), (100, 5_000));
        assert_eq!((recovered.samples, recovered.skipped), (5_000, 0));
    }

    #[test]
    fn old_segments_are_deleted_and_rest_replays() {
        let (mut head, mut log, _) = open(MemDisk::default(), 0);
        let mut gather = LogBuffer::default();
        fill(&mut head, &mut log, &mut gather, 0..3_000);
        assert!(log.segments.len() <= 4, "{:?}", log.segments);
        let floor = head.floor();
        assert!(floor > 2_800_000, "{floor}");
        let mut disk = log.into_disk();
        disk.crash(|_, _| false);
        let (again, mut log, recovered) = open(disk, floor);
        assert_eq!(recovered.skipped, 0);
        assert!(recovered.in_blocks < 120_000, "{recovered:?}");
        assert_eq!(head_counts(&again), head_counts(&head));
        // The log accepts writes after recovery.
        let mut head = again;
        let mut gather = LogBuffer::default();
        fill(&mut head, &mut log, &mut gather, 3_000..3_010);
        let last = head.select(&[], 3_009_000, i64::MAX).expect("the series are readable");
        assert_eq!((last.len(), last[0].samples.len()), (100, 1));
    }

    #[test]
    fn replay_recovers_all_samples_when_blocks_are_overdue() {
        let (mut head, mut log, _) = open(MemDisk::default(), 0);
        let mut gather = LogBuffer::default();
        for round in 0..400 {
            let timestamp_ms = round * 1_000;
            for n in 0..10 {
                let n = format!("{n}");
                let id = head
                    .series(&Labels::new([("__name__", "m"), ("n", &n)]))
                    .expect("within the limit");
                head.append(id, Sample { timestamp_ms, value: 1.0 })
                    .expect("the sample is accepted");
                gather.add(&head, timestamp_ms, &[(id, 1.0)]);
            }
            let id = head.series(&Labels::new([("__name__", "h")])).expect("within the limit");
            let some = std::sync::Arc::new(synod_promql::Histogram::default());
            head.append_histogram(id, timestamp_ms, &some).expect("the histogram is accepted");
            gather.add_histograms(&head, timestamp_ms, &[(id, some)]);
        }
        // A full disk may keep blocks from being written.
        assert!(head.next_cut().is_some(), "a block is due");
        log.write(&gather.take(), 0).unwrap();
        let (again, _, recovered) = open(log.into_disk(), 0);
        assert_eq!((recovered.samples, recovered.skipped), (4_400, 0));
        assert_eq!(head_counts(&again), (10, 4_000));
    }

    #[test]
    fn replay_recovers_late_samples_older_than_blocks() {
        let (mut head, mut log, _) = open(MemDisk::default(), 0);
        let mut gather = LogBuffer::default();
        fill(&mut head, &mut log, &mut gather, 0..300);
        let floor = head.floor();
        assert!(floor >= 100_000);
        head.set_limits(Limits { out_of_order: 1_000_000, ..head.limits() });
        let id = head.series(&Labels::new([("__name__", "m"), ("n", "7")])).unwrap();
        head.append(id, Sample { timestamp_ms: 50_500, value: 0.1 }).expect("within the window");
        gather.add_late(&head, 50_500, &[(id, 0.1)]);
        log.write(&gather.take(), floor).unwrap();
        let (again, _, recovered) = open(log.into_disk(), floor);
        assert_eq!(recovered.skipped, 0);
        let seventh = Matcher::new("n", "=", "7").unwrap();
        let found = again.select(&[seventh], 0, floor - 1).expect("the series are readable");
        assert_eq!(found[0].samples, [Sample { timestamp_ms: 50_500, value: 0.1 }]);
    }
}
