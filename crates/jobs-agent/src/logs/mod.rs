//! Reads the output of this node's tasks as lines, counts them, and sends them to the archive.

mod counter;
mod lines;
mod segment;
mod shipper;

pub use counter::{LineCount, LogCounter};
pub use lines::search_stream;
pub use segment::{ArchiveBudget, SEGMENT_BYTES_MAX, SegmentInfo, read_segment};
pub use shipper::{LogShipper, Shipment};
