//! Durations and sizes.

use bytesize::ByteSize;

/// Formats a size in the largest fitting binary unit, with one decimal unless the value is whole.
pub fn format_bytes(bytes: u64) -> String {
    if bytes < bytesize::KIB {
        return format!("{bytes} bytes");
    }

    let is_whole = bytes.trailing_zeros() / 10 == bytes.ilog2() / 10;
    let decimals = usize::from(!is_whole);
    format!("{:.decimals$}", ByteSize(bytes).display().iec())
}

/// Formats a duration in the largest unit that fits at least twice, rounded down.
pub fn format_age(ms: u64) -> String {
    let (unit_ms, name) = unit_for(ms);
    format!("{} {name}", ms / unit_ms)
}

/// Like [`format_age`], but rounded up, for a duration that is promised not to be exceeded.
pub fn format_time_limit(ms: u64) -> String {
    let (unit_ms, name) = unit_for(ms);
    format!("{} {name}", ms.div_ceil(unit_ms))
}

fn unit_for(ms: u64) -> (u64, &'static str) {
    let units = [(crate::DAY_MS, "days"), (3_600_000, "h"), (60_000, "min")];
    units.into_iter().find(|(unit_ms, _)| ms >= 2 * unit_ms).unwrap_or((1_000, "s"))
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
    fn size_has_a_decimal_unless_it_is_whole() {
        let sizes = [0, 1_023, 1 << 10, 3 << 29, (1 << 20) + 1, 1_000 << 20, 5 << 40];
        assert_eq!(
            sizes.map(format_bytes),
            ["0 bytes", "1023 bytes", "1 KiB", "1.5 GiB", "1.0 MiB", "1000 MiB", "5 TiB"]
        );
    }

    #[test]
    fn age_has_a_unit_that_fits_twice() {
        let seconds = [0, 119, 120, 7_199, 7_200, 172_799, 172_800];
        assert_eq!(
            seconds.map(|seconds| format_age(seconds * 1_000)),
            ["0 s", "119 s", "2 min", "119 min", "2 h", "47 h", "2 days"]
        );
        assert_eq!([1_001, 120_000, 120_001].map(format_time_limit), ["2 s", "2 min", "3 min"]);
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
