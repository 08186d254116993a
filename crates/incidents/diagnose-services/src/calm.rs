//! The calm time before an incident, against which its errors and statements are judged.

/// The ranker notices harm up to this long after it has begun, ms.
pub(crate) const LEAD_MS: i64 = 60_000;
/// The period before an incident in which something must be absent to be new, and the most of an
/// incident that is examined, ms.
pub(crate) const HISTORY_MS: i64 = 3_600_000;
/// The part of the history from which the usual values are taken, ms.
pub(crate) const USUAL_MS: i64 = 600_000;
/// Something that is not new has changed if it has grown by this factor.
pub(crate) const SURGE_FACTOR: f64 = 3.0;
/// A longer gap in a counter means that it has begun again at zero, ms.
pub(crate) const GAP_MS_MAX: i64 = 60_000;
