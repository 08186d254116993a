//! The Gregorian calendar, and timestamps.

use jiff::civil::DateTime;
use jiff::fmt::temporal::Pieces;
use jiff::{SignedDuration, Span};

/// The length of a day.
pub const DAY_MS: u64 = 86_400_000;

const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
const COMPACT: &str = "%Y%m%dT%H%M%SZ";
/// HTTP's three formats after the weekday, and the numeric time zones that some clients send.
const HTTP_DATES: [&str; 5] =
    ["%d %b %Y %T GMT", "%d %b %Y %T +0000", "%d %b %Y %T -0000", "%d-%b-%y %T GMT", "%b %d %T %Y"];

/// Returns the date and time of day. It stays within the years -9999 to 9999.
pub fn date_time(ms: i64) -> DateTime {
    EPOCH.saturating_add(SignedDuration::from_millis(ms))
}

/// The inverse of [`date_time`].
pub fn unix_ms(time: DateTime) -> i64 {
    time.duration_since(EPOCH).as_millis() as i64
}

fn after_epoch(ms: u64) -> DateTime {
    date_time(i64::try_from(ms).unwrap_or(i64::MAX))
}

fn since_epoch(time: DateTime) -> Option<u64> {
    u64::try_from(unix_ms(time)).ok()
}

/// Adds calendar years. 29 February becomes 1 March in a common year, so that a retention period is
/// never cut short.
pub fn years_after(ms: u64, years: u64) -> u64 {
    let start = after_epoch(ms);
    let month = start.first_of_month();
    let end = || {
        let years = Span::new().try_years(i64::try_from(years).ok()?).ok()?;
        since_epoch(month.checked_add(years).ok()?.saturating_add(start.duration_since(month)))
    };
    end().unwrap_or(u64::MAX)
}

/// Formats a time as `1994-11-06T08:49:37Z`.
pub fn format_timestamp(ms: u64) -> String {
    after_epoch(ms).strftime("%FT%TZ").to_string()
}

/// Formats a time as `1994-11-06T08:49:37.000Z`.
pub fn format_timestamp_ms(ms: u64) -> String {
    after_epoch(ms).strftime("%FT%T%.3fZ").to_string()
}

/// Formats Unix seconds as `19941106T084937Z`, as S3's signatures require.
pub fn format_compact(seconds: u64) -> String {
    after_epoch(seconds.saturating_mul(1_000)).strftime(COMPACT).to_string()
}

/// Formats a time as `Sun, 06 Nov 1994 08:49:37 GMT`.
pub fn format_http_date(ms: u64) -> String {
    after_epoch(ms).strftime("%a, %d %b %Y %T GMT").to_string()
}

/// Parses the format of [`format_compact`] into Unix seconds.
pub fn parse_compact(text: &str) -> Option<u64> {
    let seconds = since_epoch(DateTime::strptime(COMPACT, text).ok()?)? / 1_000;
    // The parser also takes fields that lack a digit.
    (text.len() == "19941106T084937Z".len()).then_some(seconds)
}

/// Parses an HTTP date into Unix seconds. It ignores the weekday, which some clients get wrong.
pub fn parse_http_date(text: &str) -> Option<u64> {
    let (_, date) = text.trim().split_once(' ')?;
    let time = HTTP_DATES.iter().find_map(|format| DateTime::strptime(format, date).ok())?;
    Some(since_epoch(time)? / 1_000)
}

/// Parses RFC 3339. The time of day and the offset are optional, and default to midnight and UTC.
pub fn parse_timestamp(text: &str) -> Option<u64> {
    parse_pieces(text).map(|(ms, _)| ms)
}

/// Like [`parse_timestamp`], but requires the offset. It is for a choice of data to restore, where a
/// local time that is taken for UTC would lose writes.
pub fn parse_time(text: &str) -> Result<u64, &'static str> {
    match parse_pieces(text) {
        Some((ms, true)) => Ok(ms),
        _ => Err("expected a time with its zone, such as 2026-03-01T03:00:00Z"),
    }
}

/// Parses an age such as `10m`, or a timestamp, which may end in ` UTC` as commands print it.
pub fn parse_time_or_age(text: &str, now_ms: u64) -> Result<u64, &'static str> {
    match humantime::parse_duration(text) {
        Ok(age) => Ok(now_ms.saturating_sub(age.as_millis().try_into().unwrap_or(u64::MAX))),
        Err(_) => parse_timestamp(text.trim_end_matches(" UTC"))
            .ok_or("expected an age such as 10m, or a time such as 2030-01-31T12:00:00+08:00, which without its offset is in UTC"),
    }
}

/// Returns the time, and whether the text has an offset.
fn parse_pieces(text: &str) -> Option<(u64, bool)> {
    let pieces = Pieces::parse(text).ok()?;
    // Without hyphens a date looks like a number, and a named zone would need the database.
    if text.as_bytes().get(4) != Some(&b'-') || pieces.time_zone_annotation().is_some() {
        return None;
    }

    let local_ms = unix_ms(pieces.date().to_datetime(pieces.time().unwrap_or_default()));
    let offset = pieces.to_numeric_offset();
    let offset_ms = offset.map_or(0, |offset| i64::from(offset.seconds()) * 1_000);
    Some((u64::try_from(local_ms - offset_ms).ok()?, offset.is_some()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAY_24: u64 = 1_369_353_600_000;

    #[test]
    fn times_are_formatted_up_to_the_year_9999() {
        assert_eq!(format_timestamp_ms(784_111_777_012), "1994-11-06T08:49:37.012Z");
        assert_eq!(format_timestamp_ms(MAY_24), "2013-05-24T00:00:00.000Z");
        assert_eq!(format_timestamp(951_782_399_999), "2000-02-28T23:59:59Z");
        assert_eq!(format_timestamp_ms(u64::MAX), "9999-12-31T23:59:59.999Z");
        assert_eq!(format_compact(MAY_24 / 1_000), "20130524T000000Z");
        assert_eq!(format_http_date(784_111_777_000), "Sun, 06 Nov 1994 08:49:37 GMT");
    }

    #[test]
    fn timestamps_follow_rfc_3339() {
        for (text, ms) in [
            ("2013-05-24T00:00:00.000Z", Some(MAY_24)),
            ("2013-05-24T00:00:01.5+00:00", Some(MAY_24 + 1_500)),
            ("2013-05-24T02:00:00+02:00", Some(MAY_24)),
            ("2013-05-24 00:00:00", Some(MAY_24)),
            ("2013-05-24", Some(MAY_24)),
            ("9999-12-31T23:59:59Z", Some(253_402_300_799_000)),
            ("2013-05-24T00:00:00[Europe/Berlin]", None),
            ("2013-5-24T00:00:00Z", None),
            ("2013-02-30", None),
            ("1969-12-31", None),
            ("20130524", None),
            ("tomorrow", None),
        ] {
            assert_eq!(parse_timestamp(text), ms, "{text}");
        }
    }

    #[test]
    fn time_of_a_restore_needs_its_zone() {
        assert_eq!(parse_time("2013-05-24T00:00:00Z"), Ok(MAY_24));
        assert_eq!(parse_time("2013-05-23T19:00:00-05:00"), Ok(MAY_24));
        for text in ["2013-05-24T00:00:00", "2013-05-24", "10m"] {
            assert!(parse_time(text).is_err(), "{text}");
        }
    }

    #[test]
    fn age_counts_back_from_now() {
        assert_eq!(parse_time_or_age("1d", MAY_24), Ok(MAY_24 - DAY_MS));
        assert_eq!(parse_time_or_age("100y", MAY_24), Ok(0));
        assert_eq!(parse_time_or_age("2013-05-24 00:00:00 UTC", 0), Ok(MAY_24));
        assert!(parse_time_or_age("yesterday", MAY_24).is_err());
    }

    #[test]
    fn dates_in_headers_are_parsed() {
        for text in [
            "Sun, 06 Nov 1994 08:49:37 GMT",
            "Tue, 06 Nov 1994 08:49:37 GMT",
            "Sun, 06 Nov 1994 08:49:37 +0000",
            "Sun, 06 Nov 1994 08:49:37 -0000",
            "Sunday, 06-Nov-94 08:49:37 GMT",
            "Sun Nov  6 08:49:37 1994",
        ] {
            assert_eq!(parse_http_date(text), Some(784_111_777), "{text}");
        }
        assert_eq!(parse_http_date("Sun, 06 Nov 1994 08:49:37 +0100"), None);

        assert_eq!(parse_compact("19941106T084937Z"), Some(784_111_777));
        for bad in
            ["", "20130524T000000", "20130524T00000Z", "20131324T000000Z", "+0130524T000000Z"]
        {
            assert_eq!(parse_compact(bad), None, "{bad}");
        }
    }

    #[test]
    fn years_after_a_leap_day_are_whole() {
        let leap_day = parse_timestamp("2024-02-29T01:02:03Z").unwrap();
        assert_eq!(format_timestamp(years_after(leap_day, 1)), "2025-03-01T01:02:03Z");
        assert_eq!(format_timestamp(years_after(leap_day, 4)), "2028-02-29T01:02:03Z");
        assert_eq!(years_after(leap_day, 10_000), u64::MAX);
    }
}
