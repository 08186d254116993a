//! S3's timestamp formats.

use std::time::{Duration, SystemTime, UNIX_EPOCH};
pub use synod_base::format_timestamp_ms as iso;

const DAY_SECS: u64 = 86_400;
/// The length of a day.
pub const DAY_MS: u64 = DAY_SECS * 1_000;

/// Returns the Unix time in ms.
pub fn now() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

/// Formats Unix ms as `Sun, 06 Nov 1994 08:49:37 GMT`.
pub fn http(ms: u64) -> String {
    httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(ms / 1_000))
}

const WEEKDAYS: [&str; 7] = ["Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun"];

/// Parses any of the three HTTP date formats into Unix seconds.
pub fn parse_http(text: &str) -> Option<u64> {
    // Some clients send a numeric time zone.
    let text = text.replace("+0000", "GMT").replace("-0000", "GMT");
    // Some clients send the wrong weekday, which is redundant anyway.
    let rest = text.split_once(", ").map(|(_, rest)| rest);
    let parse_with_weekday =
        |day: &&str| httpdate::parse_http_date(&format!("{day}, {}", rest?)).ok();
    let time = httpdate::parse_http_date(&text)
        .ok()
        .or_else(|| WEEKDAYS.iter().find_map(parse_with_weekday))?;
    time.duration_since(UNIX_EPOCH).ok().map(|since| since.as_secs())
}

/// Parses the [`iso`] format into Unix ms. The time and the fractional seconds are optional.
pub fn parse_iso(text: &str) -> Option<u64> {
    let text = text.strip_suffix('Z').or(text.strip_suffix("+00:00")).unwrap_or(text);
    let (date, time) = text.split_once('T').unwrap_or((text, "00:00:00"));
    let (time, part) = time.split_once('.').unwrap_or((time, "0"));
    if date.len() != 10 || time.len() != 8 || !part.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let compact = format!("{}T{}Z", date.replace('-', ""), time.replace(':', ""));
    let milli = format!("{part:0<3}").get(..3)?.parse::<u64>().ok()?;
    Some(parse_compact(&compact)? * 1_000 + milli)
}

/// Formats Unix seconds as `19941106T084937Z`, as signatures require.
pub fn compact(seconds: u64) -> String {
    let iso = iso(seconds * 1_000);
    iso[..19].chars().filter(char::is_ascii_alphanumeric).chain(['Z']).collect()
}

/// Parses the [`compact`] format into Unix seconds.
pub fn parse_compact(text: &str) -> Option<u64> {
    let digits = text.strip_suffix('Z')?;
    let (date, time) = digits.split_once('T').filter(|(d, t)| d.len() == 8 && t.len() == 6)?;
    let number = |text: &str| {
        if text.bytes().all(|b| b.is_ascii_digit()) { text.parse::<u64>().ok() } else { None }
    };
    let date = number(date)?;
    let time = number(time)?;
    let days = days_from_civil(date / 10_000, date / 100 % 100, date % 100)?;
    let hour = time / 10_000;
    let minute = time / 100 % 100;
    let second = time % 100;
    (hour < 24 && minute < 60 && second < 61)
        .then(|| days * DAY_SECS + hour * 3_600 + minute * 60 + second)
}

/// Adds calendar years. 29 February becomes 1 March in a common year.
pub fn years_after(ms: u64, years: u64) -> u64 {
    let (year, month, day) = civil_from_days(ms / DAY_MS);
    let target_days = days_from_civil(year + years, month, day);
    target_days.map_or(u64::MAX, |days| days * DAY_MS + ms % DAY_MS)
}

fn civil_from_days(days: u64) -> (u64, u64, u64) {
    let (year, month, day) = synod_base::civil_from_days(days as i64);
    (year as u64, month as u64, day as u64)
}

fn days_from_civil(year: u64, month: u64, day: u64) -> Option<u64> {
    if !(1970..=9999).contains(&year) || !(1..=12).contains(&month) || !(1..=31).contains(&day) {
        return None;
    }
    Some(synod_base::month_start(year as i64, month as i64) as u64 + day - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_formatted_and_parsed() {
        assert_eq!(iso(1_369_353_600_000), "2013-05-24T00:00:00.000Z");
        assert_eq!(iso(951_782_399_999), "2000-02-28T23:59:59.999Z");
        assert_eq!(compact(1_369_353_600), "20130524T000000Z");
        assert_eq!(http(784_111_777_000), "Sun, 06 Nov 1994 08:49:37 GMT");
        assert_eq!(parse_http("Tue, 06 Nov 1994 08:49:37 GMT"), Some(784_111_777));
        for zone in ["GMT", "+0000", "-0000"] {
            assert_eq!(parse_http(&format!("Sun, 06 Nov 1994 08:49:37 {zone}")), Some(784_111_777));
        }
        for (text, ms) in [
            ("2013-05-24T00:00:00.000Z", Some(1_369_353_600_000)),
            ("2013-05-24T00:00:01.5+00:00", Some(1_369_353_601_500)),
            ("2013-05-24", Some(1_369_353_600_000)),
            ("2013-05-24 00:00:00", None),
            ("2013-05-24T00:00:00+02:00", None),
            ("2013-5-24T00:00:00Z", None),
            ("tomorrow", None),
        ] {
            assert_eq!(parse_iso(text), ms, "{text}");
        }
        let add_years = |text, years| iso(years_after(parse_iso(text).unwrap(), years));
        assert_eq!(add_years("2024-02-29T01:02:03Z", 1), "2025-03-01T01:02:03.000Z");
        assert_eq!(add_years("2024-02-29T01:02:03Z", 4), "2028-02-29T01:02:03.000Z");
        for day in 0..60_000 {
            let second = day * DAY_SECS + 12_345;
            assert_eq!(parse_compact(&compact(second)), Some(second));
        }
        for bad in
            ["", "20130524T000000", "2013-05-24T00:00Z", "20131324T000000Z", "+0130524T000000Z"]
        {
            assert_eq!(parse_compact(bad), None, "{bad}");
        }
    }
}
