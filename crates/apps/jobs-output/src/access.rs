//! Turns a balancer's access log into segments, and bounds their share of the archive.

use crate::{ArchiveBudget, SegmentInfo};
use flate2::Compression;
use flate2::write::GzEncoder;
use std::io::{self, Write};
use synod_jobs_logs::{ACCESS_SUFFIX, LogLine, OutputStream};

/// Access logs get this fraction of the archive, and of each quota. Visitors decide how fast they grow.
const SHARE_DIVISOR: u64 = 4;
const RECORD_BYTES_MAX: usize = 16 << 10;

/// Parses `TIME REVISION TEXT`: the Unix time in µs, and the revision of the request's route.
fn parse_record(record: &str) -> Option<(u64, i64, &str)> {
    let is_text = record.len() <= RECORD_BYTES_MAX && !record.contains(char::is_control);
    let (time, rest) = record.split_once(' ').filter(|_| is_text)?;
    let (revision, text) = rest.split_once(' ')?;
    Some((time.parse().ok()?, revision.parse().ok()?, text))
}

/// Packs the records whose route's revision `is_own` as lines of `run`. The result is empty if there
/// are none.
pub fn access_segment(
    records: &[u8],
    run: &str,
    mut is_own: impl FnMut(i64) -> bool,
) -> io::Result<Vec<u8>> {
    let mut json = Vec::new();
    for record in str::from_utf8(records).map_err(io::Error::other)?.lines() {
        let (us, revision, text) =
            parse_record(record).ok_or_else(|| io::Error::other("expected TIME REVISION TEXT"))?;
        if is_own(revision) {
            // This orders the lines of a millisecond, tells balancers apart, and is the same in a retry.
            let mut checksum = flate2::Crc::new();
            checksum.update(text.as_bytes());
            let offset = ((us % 1_000) << 20) | u64::from(checksum.sum() >> 12);
            let run = run.to_owned();
            let stream = OutputStream::Stdout;
            let text = text.to_owned();
            serde_json::to_writer(
                &mut json,
                &LogLine { time_ms: us / 1_000, run, stream, offset, text },
            )?;
            json.push(b'\n');
        }
    }
    if json.is_empty() {
        return Ok(json);
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(&json)?;
    encoder.finish()
}

impl ArchiveBudget {
    /// Like [`ArchiveBudget::evict`], but first cuts the access logs down to their share.
    pub fn evict_access_first(
        &self,
        stored: &mut Vec<SegmentInfo>,
        now_ms: u64,
        application_of: impl Fn(&str) -> String,
        quota_of: impl Fn(&str) -> Option<u64>,
    ) -> Vec<SegmentInfo> {
        let mut access =
            Vec::from_iter(stored.extract_if(.., |one| one.job.ends_with(ACCESS_SUFFIX)));
        let share = ArchiveBudget { bytes: self.bytes / SHARE_DIVISOR, ..*self };
        let share_of = |name: &str| quota_of(name).map(|bytes| bytes / SHARE_DIVISOR);
        let mut evicted = share.evict(&mut access, now_ms, &application_of, share_of);
        stored.append(&mut access);
        stored.sort();
        evicted.extend(self.evict(stored, now_ms, application_of, quota_of));
        evicted
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs_logs::LogFilter;

    #[test]
    fn retry_repeats_no_line_and_an_earlier_owners_lines_stay_out() {
        let pack = |records: &str| access_segment(records.as_bytes(), "a@access.0.9", |at| at >= 8);
        let both =
            ["5001 8 one\n5002 7 old\n", "5001 8 one\n5003 9 two\n"].map(|it| pack(it).unwrap());
        let page = crate::search_segment(&both.concat(), &LogFilter::default());
        assert_eq!(Vec::from_iter(page.lines.into_iter().map(|line| line.text)), ["one", "two"]);
        assert!(pack("5002 7 old\n").unwrap().is_empty());
        assert!(pack("text\n").is_err() && pack("1 8 \x1b[2J\n").is_err());
    }

    #[test]
    fn flood_of_requests_leaves_programs_three_quarters() {
        for (bytes, quota) in [(8 << 20, None), (u64::MAX, Some(8 << 20))] {
            let segment = |at: u64| {
                let job = if at < 6 { "web" } else { "web@access" }.to_owned();
                SegmentInfo { job, first_ms: at, last_ms: at, unique: 0, bytes: 1 << 20 }
            };
            let mut stored = Vec::from_iter((0..20).map(segment));
            let budget = ArchiveBudget { bytes, age_ms: 100 };
            budget.evict_access_first(&mut stored, 20, |_| "shop".into(), |_| quota);
            assert_eq!(stored, [0, 1, 2, 3, 4, 5, 18, 19].map(segment));
        }
    }
}
