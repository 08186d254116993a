//! The parameters of a read.

use crate::Refusal;
use std::ops::Range;
use synod_events::{Direction, NANOS_PER_MS};

pub(crate) const SECOND_NS: i64 = 1_000_000_000;
pub(crate) const HOUR_NS: i64 = 3_600 * SECOND_NS;

const LIMIT_DEFAULT: usize = 100;
/// The number of steps that a range has at most if the request names no step.
const STEPS_DEFAULT: i64 = 250;
/// As nanoseconds, a number with no more digits would be in the first seconds of 1970.
const SECONDS_DIGITS_MAX: usize = 10;

pub(crate) struct Params {
    pairs: Vec<(String, String)>,
    now_ns: i64,
}

impl Params {
    /// Reads a URL's query and a posted form.
    pub fn new(query: &str, form: &[u8], now_ns: i64) -> Params {
        let pairs = form_urlencoded::parse(form).chain(form_urlencoded::parse(query.as_bytes()));
        let pairs = pairs.filter(|(_, value)| !value.is_empty());
        Params { pairs: pairs.map(|(name, value)| (name.into(), value.into())).collect(), now_ns }
    }

    pub fn all(&self, name: &str) -> Vec<&str> {
        let named = self.pairs.iter().filter(|(known, _)| known == name);
        named.map(|(_, value)| value.as_str()).collect()
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.all(name).first().copied()
    }

    pub fn query(&self) -> Result<&str, Refusal> {
        self.get("query").ok_or_else(|| Refusal::invalid("the parameter query is missing"))
    }

    fn parsed<T>(
        &self,
        name: &str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, Refusal> {
        let Some(text) = self.get(name) else { return Ok(None) };

        let invalid = || format!("the parameter {name} must be {expected}, and is {text:?}");
        parse(text).map(Some).ok_or_else(|| Refusal::invalid(invalid()))
    }

    fn optional_time(&self, name: &str) -> Result<Option<i64>, Refusal> {
        self.parsed(name, "a Unix time or an RFC 3339 timestamp", parse_time)
    }

    /// Returns a time, which is now by default.
    pub fn time(&self, name: &str) -> Result<i64, Refusal> {
        Ok(self.optional_time(name)?.unwrap_or(self.now_ns))
    }

    fn duration(&self, name: &str) -> Result<Option<i64>, Refusal> {
        self.parsed(name, "a positive duration", parse_duration)
    }

    /// Returns the times that `start`, `end` and `since` select.
    pub fn period(&self, default_ns: i64) -> Result<Range<i64>, Refusal> {
        let end = self.time("end")?;
        let since = self.duration("since")?.unwrap_or(default_ns);
        let start = self.optional_time("start")?.unwrap_or((end.min(self.now_ns) - since).max(0));

        if end < start {
            return Err(Refusal::invalid("the parameter end is before start"));
        }
        Ok(start..end)
    }

    pub fn step(&self, period: &Range<i64>) -> Result<i64, Refusal> {
        let seconds = (period.end - period.start) / SECOND_NS / STEPS_DEFAULT;
        Ok(self.duration("step")?.unwrap_or((seconds + 1) * SECOND_NS))
    }

    /// Returns a count, of which 0 stands for the default.
    pub fn count(&self, name: &str) -> Result<Option<usize>, Refusal> {
        Ok(self.parsed(name, "a count", |text| text.parse().ok())?.filter(|count| *count > 0))
    }

    pub fn limit(&self) -> Result<usize, Refusal> {
        Ok(self.count("limit")?.unwrap_or(LIMIT_DEFAULT))
    }

    pub fn direction(&self) -> Result<Direction, Refusal> {
        let parse = |text: &str| match text.to_ascii_lowercase().as_str() {
            "forward" => Some(Direction::Forward),
            "backward" => Some(Direction::Backward),
            _ => None,
        };
        Ok(self.parsed("direction", "forward or backward", parse)?.unwrap_or_default())
    }
}

fn is_digits(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Reads a decimal number of seconds as nanoseconds. A float would lose the last digits of a time.
fn parse_seconds(text: &str) -> Option<i64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    if !is_digits(whole) || !is_digits(fraction) {
        return None;
    }

    let nanos = format!("{fraction:0<9.9}").parse().ok()?;
    whole.parse::<i64>().ok()?.checked_mul(SECOND_NS)?.checked_add(nanos)
}

fn parse_time(text: &str) -> Option<i64> {
    if is_digits(text) && text.len() > SECONDS_DIGITS_MAX {
        return text.parse().ok();
    }

    let timestamp = || text.parse::<jiff::Timestamp>().ok()?.as_nanosecond().try_into().ok();
    parse_seconds(text).or_else(timestamp).filter(|time_ns| *time_ns >= 0)
}

fn parse_duration(text: &str) -> Option<i64> {
    let as_prometheus = || synod_promql::parse_duration(text)?.checked_mul(NANOS_PER_MS);
    let as_go = || synod_formats::parse_duration_ns(text)?.try_into().ok();
    parse_seconds(text).or_else(as_prometheus).or_else(as_go).filter(|nanos| *nanos > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_keep_their_nanoseconds() {
        for text in
            ["1800000000000000001", "1800000000.000000001", "2027-01-15T09:00:00.000000001+01:00"]
        {
            assert_eq!(parse_time(text), Some(1_800_000_000_000_000_001), "{text}");
        }
        assert_eq!(parse_time("1800000000"), Some(1_800_000_000 * SECOND_NS));

        for text in ["-1", "1e9", "now", "9999999999", "1.余", "1969-01-01T00:00:00Z"] {
            assert_eq!(parse_time(text), None, "{text}");
        }
    }

    #[test]
    fn durations_have_three_notations() {
        let read = ["1.5", "1500ms", "1.5s", "1d", "0", "soon"].map(parse_duration);
        let usual = Some(1_500 * NANOS_PER_MS);
        assert_eq!(read, [usual, usual, usual, Some(24 * HOUR_NS), None, None]);
    }

    #[test]
    fn since_counts_from_now_if_the_end_is_in_the_future() {
        let period = |query| Params::new(query, b"", 100 * SECOND_NS).period(HOUR_NS).ok();

        assert_eq!(period("since=10s&end=50"), Some(40 * SECOND_NS..50 * SECOND_NS));
        assert_eq!(period("since=10s&end=500"), Some(90 * SECOND_NS..500 * SECOND_NS));
        assert_eq!(period("since=10s&start=1"), Some(SECOND_NS..100 * SECOND_NS));
        assert_eq!(period("start=2&end=1"), None);
    }
}
