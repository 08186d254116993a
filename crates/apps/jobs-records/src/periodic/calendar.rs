//! Calendar dates, and the UTC offsets of a time zone. Times are Unix times in seconds.

use jiff::civil::{Date, Weekday};
use serde::{Deserialize, Serialize};
use synod_formats::{date_time, unix_ms};
use tz::TimeZone;
use tz::timezone::{RuleDay, TransitionRule};

/// Seconds per day.
pub const DAY: i64 = 86_400;
/// The start of 2025. Earlier changes of a zone's offset do not matter to a schedule.
pub const HISTORY_START: i64 = 1_735_689_600;

/// Returns the date of a time.
pub(crate) fn date(time: i64) -> Date {
    date_time(time.saturating_mul(1_000)).date()
}

/// Formats a time as `2026-12-31T23:59:59`.
pub(crate) fn format_time(time: i64) -> String {
    date_time(time.saturating_mul(1_000)).strftime("%FT%T").to_string()
}

/// A time zone's offsets from UTC, in seconds. The default is UTC.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct ZoneRules {
    /// Offset transitions, oldest first. The other fields apply after the last transition.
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
    fn new(day: &RuleDay, second: i32) -> Option<YearlyTime> {
        let RuleDay::MonthWeekDay(day) = day else { return None };
        Some(YearlyTime { month: day.month(), week: day.week(), weekday: day.week_day(), second })
    }

    /// Returns the local time in a year, or `None` if the fields are out of range.
    fn in_year(self, year: i16) -> Option<i64> {
        let month = Date::new(year, self.month.try_into().ok()?, 1).ok()?;
        let weekday = Weekday::from_sunday_zero_offset(self.weekday.try_into().ok()?).ok()?;
        let nth = if self.week == 5 { -1 } else { self.week.try_into().ok()? };
        let day = month.nth_weekday_of_month(nth, weekday).ok()?;
        Some(unix_ms(day.into()) / 1_000 + i64::from(self.second))
    }
}

impl ZoneRules {
    /// Parses a POSIX `TZ` value such as `CET-1CEST,M3.5.0,M10.5.0/3`.
    #[cfg(test)]
    pub(crate) fn from_posix(text: &str) -> Option<ZoneRules> {
        let without_files = tz::TimeZoneSettings::new(&[], |_| Err("no files".into()));
        ZoneRules::new(&without_files.parse_posix_tz(text).ok()?)
    }

    /// Parses a file of the time zone database, of format version 2 or later.
    pub fn from_tzif(file: &[u8]) -> Option<ZoneRules> {
        ZoneRules::new(&TimeZone::from_tz_data(file).ok()?)
    }

    fn new(zone: &TimeZone) -> Option<ZoneRules> {
        let zone = zone.as_ref();
        let mut transitions = Vec::new();
        for transition in zone.transitions() {
            let time = transition.unix_leap_time();
            if time <= HISTORY_START {
                transitions.clear();
            }
            let after = zone.local_time_types().get(transition.local_time_type_index())?;
            transitions.push((time, after.ut_offset()));
        }
        let (standard, daylight) = match zone.extra_rule().as_ref()? {
            TransitionRule::Fixed(always) => (always.ut_offset(), None),
            // This is how the format encodes year-round daylight saving time.
            TransitionRule::Alternate(rule) if matches!(rule.dst_start(), RuleDay::Julian0WithLeap(day) if day.get() == 0) => {
                (rule.dst().ut_offset(), None)
            }
            TransitionRule::Alternate(rule) => {
                let start = YearlyTime::new(rule.dst_start(), rule.dst_start_time())?;
                let end = YearlyTime::new(rule.dst_end(), rule.dst_end_time())?;
                (
                    rule.std().ut_offset(),
                    Some(Daylight { offset: rule.dst().ut_offset(), start, end }),
                )
            }
        };
        Some(ZoneRules { transitions, standard, daylight })
    }

    /// Returns the number of explicit offset transitions.
    pub(crate) fn transition_count(&self) -> usize {
        self.transitions.len()
    }

    /// Returns the offset at a time.
    pub fn offset_at(&self, time: i64) -> i64 {
        let passed = self.transitions.partition_point(|(since, _)| *since <= time);
        if passed < self.transitions.len() {
            return self.transitions[passed.saturating_sub(1)].1.into();
        }
        let standard = i64::from(self.standard);
        let Some(daylight) = self.daylight else { return standard };
        let offset = i64::from(daylight.offset);
        let year = date(time + standard).year();
        let Some((start, end)) = daylight.start.in_year(year).zip(daylight.end.in_year(year))
        else {
            return standard;
        };
        let (start, end) = (start - standard, end - offset);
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
