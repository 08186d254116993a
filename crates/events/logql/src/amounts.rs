//! Reads numbers, durations and sizes.

/// The notation of a label's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    Number,
    /// Go's notation, read as seconds.
    Duration,
    Bytes,
}

impl Unit {
    #[inline]
    pub fn read(self, text: &str) -> Option<f64> {
        match self {
            Unit::Number => text.parse().ok(),
            Unit::Duration => seconds(text),
            Unit::Bytes => bytes(text),
        }
    }

    /// Explains why [`Unit::read`] failed.
    pub fn complaint(self, text: &str) -> String {
        let noun = match self {
            Unit::Number => "number",
            Unit::Duration => "duration",
            Unit::Bytes => "size",
        };
        format!("{} is not a {noun}", crate::quote(&crate::error::excerpt(text)))
    }
}

fn is_numeric(c: char) -> bool {
    c.is_ascii_digit() || c == '.'
}

fn seconds(text: &str) -> Option<f64> {
    let (sign, size) = match text.strip_prefix('-') {
        Some(size) => (-1.0, size),
        None => (1.0, text.strip_prefix('+').unwrap_or(text)),
    };
    Some(sign * synod_formats::parse_duration_ns(size)? as f64 / 1e9)
}

/// Reads a duration in a query, where days, weeks and years may precede Go's units.
pub(crate) fn query_duration_ns(text: &str) -> Option<i64> {
    let mut total = 0_i64;
    let mut rest = text;

    for (unit, days) in [('y', 365.0), ('w', 7.0), ('d', 1.0)] {
        if let Some((count, after)) = rest.split_once(unit) {
            let count: f64 = count.parse().ok().filter(|_| count.chars().all(is_numeric))?;
            total = total.checked_add((count * days * 86_400e9).round() as i64)?;
            rest = after;
        }
    }

    if !rest.is_empty() || text.is_empty() {
        total = total.checked_add(synod_formats::parse_duration_ns(rest)?.try_into().ok()?)?;
    }
    // A conversion that overflows saturates.
    (total < i64::MAX).then_some(total)
}

/// Reads sizes such as `20B`, `3k` and `1.5 MiB`, in either case.
fn bytes(text: &str) -> Option<f64> {
    let (number, unit) = text.split_at(text.find(|c| !is_numeric(c)).unwrap_or(text.len()));
    let unit = unit.trim();
    let prefix = unit.strip_suffix(['b', 'B']).unwrap_or(unit);

    let (letter, base) = match prefix.as_bytes() {
        [] => return number.parse().ok(),
        [letter] => (letter, 1_000_f64),
        [letter, b'i' | b'I'] => (letter, 1_024_f64),
        _ => return None,
    };
    let power = b"kmgtpe".iter().position(|known| known.eq_ignore_ascii_case(letter))?;
    Some((number.parse::<f64>().ok()? * base.powi(power as i32 + 1)).round())
}
