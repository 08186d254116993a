//! Calendar dates, and the UTC offsets of a time zone. Times are Unix times in seconds.

use serde::{Deserialize, Serialize};

/// Seconds per day.
pub(crate) const DAY: i64 = 86_400;
/// The start of 2025. Earlier changes of a zone's offset do not matter to a schedule.
pub(crate) const HISTORY_START: i64 = 1_735_689_600;
/// The length of a TZif header, bytes (RFC 8536).
const HEADER_BYTES: usize = 44;

/// A date of the Gregorian calendar.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Date {
    pub year: i64,
    pub month: i64,
    pub day: i64,
}

/// Returns the days from 1970 to the first of a month. Month 13 is the next January.
fn month_start(year: i64, month: i64) -> i64 {
    // Count from March, so that the leap day comes last.
    let (year, month) = if month < 3 { (year - 1, month + 9) } else { (year, month - 3) };
    365 * year + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5 - 719_468
}

/// Returns the day of the week for a number of days since 1970. Sunday is 0.
pub(crate) fn weekday(days: i64) -> i64 {
    (days + 4).rem_euclid(7)
}

impl Date {
    /// Converts days since 1970.
    pub fn from_days(days: i64) -> Date {
        let mut year = 1970 + days.div_euclid(366);
        while month_start(year + 1, 1) <= days {
            year += 1;
        }
        let month = (1..=12).rfind(|month| month_start(year, *month) <= days).unwrap_or(1);
        Date { year, month, day: days - month_start(year, month) + 1 }
    }
}

/// Formats a time as `2026-12-31T23:59:59`.
pub(crate) fn format_time(time: i64) -> String {
    let Date { year, month, day } = Date::from_days(time.div_euclid(DAY));
    let second = time.rem_euclid(DAY);
    let (hour, minute, second) = (second / 3_600, second / 60 % 60, second % 60);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}")
}

/// A time zone's offsets from UTC, in seconds. The default is UTC.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct ZoneRules {
    /// Changes of the offset, oldest first. The other fields apply from the last one on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    transitions: Vec<(i64, i32)>,
    standard: i32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    daylight: Option<Daylight>,
}

/// Yearly daylight saving time.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
struct Daylight {
    offset: i32,
    start: YearlyTime,
    end: YearlyTime,
}

/// A local time such as "the last Sunday of March at 02:00". Week 5 is the last week.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
struct YearlyTime {
    month: u8,
    week: u8,
    weekday: u8,
    second: i32,
}

impl YearlyTime {
    /// Parses `Mmonth.week.weekday[/time]`.
    fn parse(text: &str) -> Option<YearlyTime> {
        let (date, time) = text.split_once('/').unwrap_or((text, "2"));
        let mut parts = date.strip_prefix('M')?.split('.').map(|part| part.parse::<u8>().ok());
        let (month, week, weekday) = (parts.next()??, parts.next()??, parts.next()??);
        Some(YearlyTime { month, week, weekday, second: parse_clock(time)? })
    }

    fn in_year(self, year: i64) -> i64 {
        let month = i64::from(self.month);
        let first = month_start(year, month);
        let ahead = (i64::from(self.weekday) - weekday(first)).rem_euclid(7);
        let day = first + ahead + 7 * (i64::from(self.week) - 1);
        let day = if day < month_start(year, month + 1) { day } else { day - 7 };
        day * DAY + i64::from(self.second)
    }
}

/// Parses `[+-]hh[:mm[:ss]]` into seconds.
fn parse_clock(text: &str) -> Option<i32> {
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let parts = text.trim_start_matches(['+', '-']).split(':').zip([3_600, 60, 1]);
    let seconds = parts.map(|(part, unit)| Some(i32::from(part.parse::<u8>().ok()?) * unit));
    Some(sign * seconds.sum::<Option<i32>>()?)
}

/// Splits `NAME[OFFSET]REST` of a POSIX `TZ` value into the offset east of UTC and the rest.
fn split_offset(text: &str) -> Option<(Option<i32>, &str)> {
    let text = match text.strip_prefix('<') {
        Some(quoted) => quoted.split_once('>')?.1,
        None => text.trim_start_matches(|c: char| c.is_ascii_alphabetic()),
    };
    let rest = text.trim_start_matches(|c: char| c.is_ascii_digit() || "+-:".contains(c));
    Some((parse_clock(&text[..text.len() - rest.len()]).map(|west| -west), rest))
}

/// The sizes in a TZif header.
struct Header {
    transitions: usize,
    types: usize,
    /// The length of the data block that follows, bytes.
    block: usize,
}

impl Header {
    fn parse(bytes: &[u8], time_bytes: usize) -> Option<Header> {
        let counts = bytes.get(20..HEADER_BYTES).filter(|_| bytes.starts_with(b"TZif"))?;
        let count = |index: usize| {
            counts[4 * index..][..4]
                .iter()
                .fold(0usize, |sum, byte| (sum << 8) | usize::from(*byte))
        };
        let (transitions, types) = (count(3), count(4));
        let leap_seconds = count(2) * (time_bytes + 4);
        let rest = count(0) + count(1) + leap_seconds + count(5);
        Some(Header {
            transitions,
            types,
            block: transitions * (time_bytes + 1) + types * 6 + rest,
        })
    }
}

impl ZoneRules {
    /// Parses a POSIX `TZ` value such as `CET-1CEST,M3.5.0,M10.5.0/3`.
    pub(crate) fn from_posix(text: &str) -> Option<ZoneRules> {
        let (standard, rest) = split_offset(text)?;
        let rules = ZoneRules { standard: standard?, ..ZoneRules::default() };
        if rest.is_empty() {
            return Some(rules);
        }
        let (offset, dates) = split_offset(rest)?;
        let offset = offset.unwrap_or(rules.standard + 3_600);
        let (start, end) = dates.strip_prefix(',')?.split_once(',')?;
        if start == "0/0" {
            // This is how the format spells daylight saving time all year.
            return Some(ZoneRules { standard: offset, ..rules });
        }
        let (start, end) = (YearlyTime::parse(start)?, YearlyTime::parse(end)?);
        Some(ZoneRules { daylight: Some(Daylight { offset, start, end }), ..rules })
    }

    /// Parses a file of the time zone database, of format version 2 or later.
    pub(crate) fn from_tzif(file: &[u8]) -> Option<ZoneRules> {
        // Skip the data of version 1, which has 32-bit times.
        let file = file.get(HEADER_BYTES + Header::parse(file, 4)?.block..)?;
        let header = Header::parse(file, 8)?;
        let (block, footer) = file[HEADER_BYTES..].split_at_checked(header.block)?;
        let (times, block) = block.split_at(8 * header.transitions);
        let (indexes, types) = block.split_at(header.transitions);
        let types = &types[..6 * header.types];
        let mut transitions = Vec::new();
        for (number, index) in indexes.iter().enumerate() {
            let time = i64::from_be_bytes(*times[8 * number..].first_chunk::<8>()?);
            let offset = types.get(6 * usize::from(*index)..)?.first_chunk::<4>()?;
            if time <= HISTORY_START {
                transitions.clear();
            }
            transitions.push((time, i32::from_be_bytes(*offset)));
        }
        let rules = ZoneRules::from_posix(std::str::from_utf8(footer).ok()?.trim())?;
        Some(ZoneRules { transitions, ..rules })
    }

    /// Returns the number of listed changes of the offset.
    pub(crate) fn transition_count(&self) -> usize {
        self.transitions.len()
    }

    /// Returns the offset at a time.
    pub(crate) fn offset_at(&self, time: i64) -> i64 {
        let passed = self.transitions.partition_point(|(since, _)| *since <= time);
        if passed < self.transitions.len() {
            return self.transitions[passed.saturating_sub(1)].1.into();
        }
        let standard = i64::from(self.standard);
        let Some(daylight) = self.daylight else { return standard };
        let offset = i64::from(daylight.offset);
        let year = Date::from_days((time + standard).div_euclid(DAY)).year;
        let start = daylight.start.in_year(year) - standard;
        let end = daylight.end.in_year(year) - offset;
        let is_daylight =
            if start < end { (start..end).contains(&time) } else { !(end..start).contains(&time) };
        if is_daylight { offset } else { standard }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_times_around_leap_days() {
        assert_eq!(format_time(0), "1970-01-01T00:00:00");
        assert_eq!(format_time(HISTORY_START - 1), "2024-12-31T23:59:59");
        assert_eq!(format_time(951_782_400), "2000-02-29T00:00:00");
        assert_eq!(format_time(4_107_542_400), "2100-03-01T00:00:00");
    }

    #[test]
    fn daylight_saving_time_follows_the_hemisphere() {
        let offsets = |rule: &str| {
            let rules = ZoneRules::from_posix(rule).expect("the rule is valid");
            [HISTORY_START, HISTORY_START + 180 * DAY].map(|time| rules.offset_at(time) / 60)
        };
        assert_eq!(offsets("CET-1CEST,M3.5.0,M10.5.0/3"), [60, 120]);
        assert_eq!(offsets("<+1030>-10:30<+11>-11,M10.1.0,M4.1.0"), [660, 630]);
        assert_eq!(offsets("<-03>3"), [-180, -180]);
        assert_eq!(ZoneRules::from_posix("CET"), None);
        assert_eq!(ZoneRules::from_tzif(b"TZif2"), None);
    }
}
