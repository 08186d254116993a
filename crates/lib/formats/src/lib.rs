//! Reads and writes times, sizes, addresses and text files, with one function for each job.
//!
//! **Why a crate**: it gives pure crates these libraries, and keeps them out of `synod-base`, which
//! every other crate waits for.
//!
//! **Invariants**: nothing here reads a clock or a time zone database. Times are in UTC, and in Unix
//! milliseconds unless a function says otherwise.
//!
//! **Where to look**
//! - `time.rs`: the calendar, and timestamps.
//! - `amounts.rs`: durations and sizes.
//! - `address.rs`: the host and port of a URL.
//! - `encoding.rs`: text files as editors save them.
//!
//! **Must not know**: any other crate of the workspace.

mod address;
mod amounts;
mod encoding;
mod time;

pub use address::Address;
pub use amounts::{format_age, format_bytes, format_time_limit, parse_duration_ns};
pub use encoding::{EncodingError, decode_text};
pub use time::{
    DAY_MS, date_time, format_compact, format_http_date, format_timestamp, format_timestamp_ms,
    parse_compact, parse_http_date, parse_time, parse_time_or_age, parse_timestamp, unix_ms,
    years_after,
};
