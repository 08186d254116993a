//! The archive's segments, and which of them to merge or to delete.
//!
//! A segment holds lines of one job as gzipped JSON, one object per line. Its key is
//! `JOB/FIRST-LAST-UNIQUE.jsonl.gz`, with the times of its oldest and newest line. The concatenation
//! of segments is a segment.

use crate::scan::{BLOCK_BYTES, Decoder, overlap_start, scan};
use flate2::bufread::MultiGzDecoder;
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, BufRead, BufReader, Read};
use synod_jobs_logs::{LogFilter, LogLine, LogPage, Matches, Needle};

/// Maximum size of a segment in bytes.
pub const SEGMENT_BYTES_MAX: usize = 4 << 20;
/// Maximum bytes read from a segment after decompression.
const EXPANDED_BYTES_MAX: u64 = 256 << 20;
/// The maximum size of one line's JSON. Escaping expands a byte of text to at most six.
const RECORD_BYTES_MAX: u64 = 128 << 10;
const SUFFIX: &str = ".jsonl.gz";
/// Segments that begin in the same hour are merged once it is over, up to this size.
const MERGE_WINDOW_MS: u64 = 3_600_000;
const MERGED_BYTES_MAX: u64 = 1 << 20;
/// The minimum size charged per segment, so that the budget also bounds the number of segments.
const CHARGED_BYTES_MIN: u64 = 8 << 10;

/// Calls `visit` with the lines of a segment.
pub fn read_segment(segment: &[u8], mut visit: impl FnMut(LogLine)) -> io::Result<()> {
    let mut text = BufReader::new(MultiGzDecoder::new(segment).take(EXPANDED_BYTES_MAX));
    let mut record = Vec::new();
    while text.by_ref().take(RECORD_BYTES_MAX).read_until(b'\n', &mut record)? > 0 {
        visit(serde_json::from_slice(&record)?);
        record.clear();
    }
    Ok(())
}

#[derive(Default)]
struct SegmentDecoder {
    is_damaged: bool,
}

impl Decoder for SegmentDecoder {
    fn time_ms(&mut self, _: usize, record: &[u8]) -> Option<u64> {
        let rest = record.strip_prefix(br#"{"time_ms":"#)?;
        std::str::from_utf8(&rest[..memchr::memchr(b',', rest)?]).ok()?.parse().ok()
    }

    fn lines(&mut self, _: usize, record: &[u8]) -> Vec<LogLine> {
        let line = serde_json::from_slice(record).ok();
        self.is_damaged |= line.is_none();
        Vec::from_iter(line)
    }
}

/// Returns a segment's matching lines. The page counts as truncated if the segment is damaged.
pub fn search_segment(segment: &[u8], filter: &LogFilter) -> LogPage {
    let mut matches = Matches::new(filter);
    let needle = Needle::of(filter);
    let mut text = MultiGzDecoder::new(segment).take(EXPANDED_BYTES_MAX);
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    let mut decoder = SegmentDecoder::default();
    loop {
        let read = text.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block);
        let whole_records = memchr::memrchr(b'\n', &block).map_or(0, |newline| newline + 1);
        let is_last = whole_records == 0 || !matches!(read, Ok(BLOCK_BYTES));
        let end = if is_last { block.len() } else { whole_records };
        scan(&block[..end], &mut decoder, needle.as_ref(), &mut matches);
        if is_last {
            let page = matches.into_page();
            let truncated = page.truncated || decoder.is_damaged || read.is_err();
            return LogPage { truncated, ..page };
        }
        let repeated = overlap_start(&block[..end]);
        block.drain(..repeated);
    }
}

/// A stored segment.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SegmentInfo {
    pub job: String,
    /// The time of its oldest line, Unix time, ms.
    pub first_ms: u64,
    /// The time of its newest line.
    pub last_ms: u64,
    /// Distinguishes it from others with the same times.
    pub unique: u64,
    /// Its size.
    pub bytes: u64,
}

impl SegmentInfo {
    /// Returns the object's key.
    pub fn key(&self) -> String {
        let SegmentInfo { job, first_ms, last_ms, unique, .. } = self;
        format!("{job}/{first_ms:013}-{last_ms:013}-{unique:016x}{SUFFIX}")
    }

    /// Returns the segment with this key, or `None` for any other object.
    pub fn parse(key: &str, bytes: u64) -> Option<SegmentInfo> {
        let (job, name) = key.strip_suffix(SUFFIX)?.split_once('/')?;
        let mut parts = name.split('-');
        let first_ms = parts.next()?.parse().ok()?;
        let last_ms = parts.next()?.parse().ok()?;
        let unique = u64::from_str_radix(parts.next()?, 16).ok()?;
        let info = SegmentInfo { job: job.into(), first_ms, last_ms, unique, bytes };
        (info.key() == key).then_some(info)
    }

    /// Returns what it counts for in the budget and in a quota.
    pub fn charged_bytes(&self) -> u64 {
        self.bytes.max(CHARGED_BYTES_MIN)
    }
}

/// The limits of the archive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ArchiveBudget {
    /// The size of all segments.
    pub bytes: u64,
    /// The age of a segment's newest line.
    pub age_ms: u64,
}

/// Returns the scheduled job of a run such as `report.20270115T020000Z`, or else the job itself.
fn schedule_or_job(job: &str) -> &str {
    let shape = |c: char| if c.is_ascii_digit() { '0' } else { c };
    match job.rsplit_once('.') {
        Some((schedule, time)) if time.chars().map(shape).eq("00000000T000000Z".chars()) => {
            schedule
        }
        _ => job,
    }
}

/// The segments of one application, by job, with the bytes that each job is charged.
#[derive(Default)]
struct ApplicationSegments {
    bytes: u64,
    jobs: BTreeMap<String, (u64, VecDeque<SegmentInfo>)>,
}

impl ApplicationSegments {
    /// Removes the oldest segment of the largest job.
    fn pop(&mut self) -> Option<SegmentInfo> {
        let (bytes, segments) = self.jobs.values_mut().max_by_key(|job| job.0)?;
        let oldest = segments.pop_front()?;
        *bytes -= oldest.charged_bytes();
        self.bytes -= oldest.charged_bytes();
        Some(oldest)
    }
}

impl ArchiveBudget {
    /// Removes and returns the segments that exceed the budget or their application's quota.
    /// `stored` must be sorted. The oldest segments of the largest application's largest job are
    /// evicted first, so that neither a noisy job nor many jobs displace the others.
    pub fn evict(
        &self,
        stored: &mut Vec<SegmentInfo>,
        now_ms: u64,
        application_of: impl Fn(&str) -> String,
        quota_of: impl Fn(&str) -> Option<u64>,
    ) -> Vec<SegmentInfo> {
        let mut evicted = Vec::new();
        let mut applications = BTreeMap::<String, ApplicationSegments>::new();
        for segment in stored.drain(..) {
            if now_ms.saturating_sub(segment.last_ms) > self.age_ms {
                evicted.push(segment);
            } else {
                let application = applications.entry(application_of(&segment.job)).or_default();
                application.bytes += segment.charged_bytes();

                // Each run alone is small, so thousands of them would displace all lines of a service.
                let job = schedule_or_job(&segment.job).to_owned();
                let (bytes, segments) = application.jobs.entry(job).or_default();
                *bytes += segment.charged_bytes();
                segments.push_back(segment);
            }
        }
        for (name, application) in &mut applications {
            let quota = quota_of(name).unwrap_or(u64::MAX);
            while application.bytes > quota
                && let Some(oldest) = application.pop()
            {
                evicted.push(oldest);
            }
        }
        let mut total: u64 = applications.values().map(|application| application.bytes).sum();
        while total > self.bytes
            && let Some(largest) = applications.values_mut().max_by_key(|found| found.bytes)
            && let Some(oldest) = largest.pop()
        {
            total -= oldest.charged_bytes();
            evicted.push(oldest);
        }
        let jobs = applications.into_values().flat_map(|found| found.jobs.into_values());
        stored.extend(jobs.flat_map(|(_, segments)| segments));
        stored.sort();
        evicted
    }

    /// Returns the groups of segments to merge. `segments` must be sorted.
    pub fn merges(segments: &[SegmentInfo], now_ms: u64) -> Vec<Vec<SegmentInfo>> {
        let hour = |segment: &SegmentInfo| segment.first_ms / MERGE_WINDOW_MS;
        let mut groups: Vec<Vec<SegmentInfo>> = Vec::new();
        for segment in segments.iter().filter(|segment| hour(segment) < now_ms / MERGE_WINDOW_MS) {
            let can_append = |group: &Vec<SegmentInfo>| {
                let bytes = group.iter().map(|info| info.bytes).sum::<u64>() + segment.bytes;
                let is_same = group[0].job == segment.job && hour(&group[0]) == hour(segment);
                is_same && bytes <= MERGED_BYTES_MAX
            };
            match groups.last_mut() {
                Some(group) if can_append(group) => group.push(segment.clone()),
                _ => groups.push(vec![segment.clone()]),
            }
        }
        groups.retain(|group| group.len() > 1);
        groups
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segment(job: &str, first_ms: u64, bytes: u64) -> SegmentInfo {
        SegmentInfo { job: job.into(), first_ms, last_ms: first_ms + 1, unique: 7, bytes }
    }

    #[test]
    fn expired_segments_are_evicted_before_those_of_the_largest_job() {
        let noisy = [20, 30, 40].map(|time| segment("noisy", time, 1 << 20));
        let quiet = [segment("quiet", 1, 1), segment("quiet", 15, 1)];
        let mut combined = [&noisy[..], &quiet[..]].concat();
        let evicted = ArchiveBudget { bytes: 2 << 20, age_ms: 90 }.evict(
            &mut combined,
            100,
            |_| String::new(),
            |_| None,
        );
        assert_eq!(evicted, [quiet[0].clone(), noisy[0].clone(), noisy[1].clone()]);
        assert_eq!(combined, [noisy[2].clone(), quiet[1].clone()]);
        assert_eq!(SegmentInfo::parse(&combined[1].key(), 1).as_ref(), Some(&combined[1]));
        assert_eq!(SegmentInfo::parse("quiet/1-2-3.jsonl.gz", 1), None);
    }

    #[test]
    fn application_displaces_only_its_own_lines() {
        let mut stored: Vec<_> = (0..8).map(|n| segment(&format!("a-{n}"), 9, 1 << 20)).collect();
        stored.extend([1, 2].map(|time| segment("b-web", time, 1 << 20)));
        let left = |bytes: u64, quota: Option<u64>| {
            let mut stored = stored.clone();
            let budget = ArchiveBudget { bytes, age_ms: 90 };
            budget.evict(
                &mut stored,
                10,
                |job| job[..1].into(),
                |name| quota.filter(|_| name == "a"),
            );
            ["a", "b"].map(|name| stored.iter().filter(|s| s.job.starts_with(name)).count())
        };
        assert_eq!(left(6 << 20, None), [4, 2]);
        assert_eq!(left(60 << 20, Some(1 << 20)), [1, 2]);
    }

    #[test]
    fn runs_of_a_schedule_count_as_one_job() {
        let run = |day: u64| segment(&format!("report.2027010{day}T020000Z"), day, 1);
        let mut stored = Vec::from_iter((1..=5).map(run));
        stored.extend([1, 2, 3].map(|time| segment("web", time, 1)));

        let budget = ArchiveBudget { bytes: 6 * CHARGED_BYTES_MIN, age_ms: 90 };
        let evicted = budget.evict(&mut stored, 10, |_| String::new(), |_| None);
        assert_eq!(evicted, [run(1), run(2)]);
    }

    #[test]
    fn small_segments_of_a_past_hour_are_merged() {
        let segments = [
            segment("a", 1, 10),
            segment("a", 2, 10),
            segment("a", 3, MERGED_BYTES_MAX),
            segment("b", 4, 10),
            segment("b", MERGE_WINDOW_MS, 10),
            segment("b", MERGE_WINDOW_MS + 1, 10),
        ];
        assert_eq!(ArchiveBudget::merges(&segments, MERGE_WINDOW_MS + 2), [segments[..2].to_vec()]);
    }
}
