//! Storage limits, and the errors for rejected samples.

/// Storage limits.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum number of series in the head.
    pub series: usize,
    /// Maximum number of labels per series.
    pub labels: usize,
    /// Maximum total size of a series' labels, in bytes.
    pub label_bytes: usize,
    /// Maximum memory for the head's chunks, in bytes. Above it, samples are rejected until a block
    /// is written.
    pub head_bytes: usize,
    /// Retention time in milliseconds.
    pub retention: i64,
    /// Maximum total size of the blocks in bytes. 0 means unlimited.
    pub retention_bytes: u64,
    /// Out-of-order window in milliseconds, measured from the newest sample. 0 rejects all
    /// out-of-order samples.
    pub out_of_order: i64,
    /// Time range of the smallest blocks, in milliseconds.
    pub block_range: i64,
    /// A block is packed once it ends this many milliseconds before the newest sample. 0 disables
    /// packing.
    pub pack_after: i64,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            series: 200_000,
            labels: 500,
            label_bytes: 64 << 10,
            head_bytes: 1 << 30,
            retention: 15 * 86_400_000,
            retention_bytes: 1 << 30,
            out_of_order: 0,
            block_range: 2 * 3_600_000,
            pack_after: 6 * 3_600_000,
        }
    }
}

impl Limits {
    /// Returns the time span above which a block is cut from the head.
    pub(crate) fn head_span(&self) -> i64 {
        self.block_range + self.block_range / 2
    }

    /// Returns the latest end time of blocks due for packing, or `None` if packing is disabled.
    /// `newest` is the timestamp of the newest sample.
    pub(crate) fn pack_cutoff(&self, newest: i64) -> Option<i64> {
        (self.pack_after > 0).then(|| newest.saturating_sub(self.pack_after))
    }

    /// Returns the start of the block range that contains `timestamp_ms`.
    pub fn block_start(&self, timestamp_ms: i64) -> i64 {
        timestamp_ms.div_euclid(self.block_range).saturating_mul(self.block_range)
    }
}

/// The reason a sample or series was rejected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AppendError {
    /// The series has a later sample.
    #[error("out of order sample")]
    OutOfOrder,
    /// The series has a later sample, and histograms must arrive in order.
    #[error("out of order sample: native histograms must be in order")]
    OutOfOrderHistogram,
    /// The series has a different value at the same timestamp.
    #[error("duplicate sample for timestamp")]
    Duplicate,
    /// The timestamp is in a range that is already in a block or due for one.
    #[error("out of bounds")]
    OutOfBounds,
    /// The sample is older than the out-of-order window.
    #[error("too old sample")]
    TooOld,
    /// The timestamp is too far in the future.
    #[error("a sample is too far in the future")]
    TooFarInFuture,
    /// The series limit has been reached.
    #[error("the limit of {0} series is reached")]
    TooManySeries(usize),
    /// The labels exceed the count or size limit.
    #[error("the number or length of a series' labels exceeds the limit of {0}")]
    TooManyLabels(usize),
    /// Chunk memory is exhausted because blocks cannot be written.
    #[error("the sample buffer is full ({0} bytes), because its samples cannot be written to disk")]
    HeadFull(usize),
    /// Free disk space is below the reserve.
    #[error("not enough free disk space")]
    DiskFull,
    /// The series was removed from the head after being idle. Its samples are in blocks.
    #[error("the series was dropped as too old")]
    SeriesGone,
}
