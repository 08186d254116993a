//! S3's timestamp formats.

use std::time::{SystemTime, UNIX_EPOCH};
pub use synod_formats::{
    DAY_MS, format_compact as compact, format_http_date as http, format_timestamp_ms as iso,
    parse_compact, parse_http_date as parse_http, parse_timestamp as parse_iso, years_after,
};

/// Returns the Unix time in ms.
pub fn now() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}
