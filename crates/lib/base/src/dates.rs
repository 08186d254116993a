//! The Gregorian calendar, timestamps, and durations as users write them.

/// The end of the year 9999 in Unix ms. RFC 3339 has no later time.
const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// Returns the days from the epoch to the first of a Gregorian month. Month 13 is the next
/// January. Relies on the regular lengths of
/// 400-year cycles and of months counted from March (Richards, "Mapping Time", chapter 25).
pub fn month_start(year: i64, month: i64) -> i64 {
    let (y, m) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    365 * y + y.div_euclid(4) - y.div_euclid(100) + y.div_euclid(400) + (153 * m + 2) / 5 - 719_468
}

/// Converts days since the epoch to year, month and day. The year is estimated from the mean year
/// length, which is off by at most one.
pub fn civil_from_days(days: i64) -> (i64, i64, i64) {
    let mut year = 1970 + (days * 400).div_euclid(146_097);
    while month_start(year + 1, 1) <= days {
        year += 1;
    }
    while month_start(year, 1) > days {
        year -= 1;
    }
    let month = (1..=12).rev().find(|m| month_start(year, *m) <= days).unwrap_or(1);
    (year, month, days - month_start(year, month) + 1)
}

/// Formats Unix ms as `1994-11-06T08:49:37.000Z`, up to the end of the year 9999.
pub fn format_timestamp_ms(ms: u64) -> String {
    let ms = ms.min(TIME_MS_MAX);
    let (year, month, day) = civil_from_days((ms / 86_400_000) as i64);
    let hour = ms / 3_600_000 % 24;
    let minute = ms / 60_000 % 60;
    let second = ms / 1_000 % 60;
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{:03}Z", ms % 1_000)
}

/// Like [`format_timestamp_ms`], to the second: `1994-11-06T08:49:37Z`.
pub fn format_timestamp(ms: u64) -> String {
    format!("{:.19}Z", format_timestamp_ms(ms))
}

/// Parses a duration in Go's notation, such as `1m30s` or `0.5s`, into nanoseconds. It must
/// not be negative.
pub fn parse_duration_ns(text: &str) -> Option<u64> {
    if text == "0" {
        return Some(0);
    }
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut nanos = 0.0;
    let mut rest = text;
    loop {
        let (number, tail) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        let scale = match unit {
            "ns" => 1.0,
            "us" | "µs" => 1e3,
            "ms" => 1e6,
            "s" => 1e9,
            "m" => 60e9,
            "h" => 3_600e9,
            _ => return None,
        };
        nanos += number.parse::<f64>().ok()? * scale;
        if tail.is_empty() {
            return Some(f64::round(nanos) as u64);
        }
        rest = tail;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_converted_both_ways() {
        assert_eq!(
            [-1, 0, 11_016].map(civil_from_days),
            [(1969, 12, 31), (1970, 1, 1), (2000, 2, 29)]
        );
        for days in (-800_000..800_000).step_by(17) {
            let (year, month, day) = civil_from_days(days);
            assert_eq!(month_start(year, month) + day - 1, days);
            assert!(days < month_start(year, month + 1));
        }
    }

    #[test]
    fn timestamps_follow_rfc_3339() {
        assert_eq!(format_timestamp_ms(784_111_777_012), "1994-11-06T08:49:37.012Z");
        assert_eq!(format_timestamp(u64::MAX), "9999-12-31T23:59:59Z");
    }

    #[test]
    fn durations_follow_go() {
        for (text, us) in [("1m30s", 90_000_000), ("0.001s", 1_000), ("5µs", 5), ("0", 0)] {
            assert_eq!(parse_duration_ns(text), Some(us * 1_000), "{text}");
        }
        for bad in ["", "5", "s", "5d", "-5s", "1.2.3s"] {
            assert_eq!(parse_duration_ns(bad), None, "{bad}");
        }
    }
}
