//! Task output as lines with times: searching it, archiving it, and counting it by template.
//!
//! A line is identified by its run, stream and offset. It may be read from its node and from the
//! archive, and be archived twice, so readers remove duplicates by that identity.

mod counter;
mod filter;
mod lines;
mod segment;
mod shipper;
mod templates;

pub use counter::{LineCount, LogCounter};
pub use filter::{LINES_MAX, LogFilter, LogLine, LogPage, Matches};
pub use lines::search_stream;
pub use segment::{ArchiveBudget, SEGMENT_BYTES_MAX, SegmentInfo, read_segment};
pub use shipper::{LogShipper, Shipment};
pub use templates::Templates;

/// Splits a run's name, `JOB.TASK.TOKEN`, into its job and task.
pub fn parse_run(run: &str) -> Option<(&str, u32)> {
    let (rest, token) = run.rsplit_once('.')?;
    let (job, task) = rest.rsplit_once('.')?;
    token.parse::<u64>().ok()?;
    Some((job, task.parse().ok()?))
}
