//! Cron expressions, and the times that they match.

use crate::periodic::calendar::{DAY, ZoneRules, date};

/// How far ahead to look for a matching day. Eight years can pass without a February 29.
const SEARCH_DAYS: i64 = 9 * 366;
const MACROS: [(&str, &str); 7] = [
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
    ("@monthly", "0 0 1 * *"),
    ("@weekly", "0 0 * * 0"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@hourly", "0 * * * *"),
];

/// The syntax of one field.
struct Field {
    name: &'static str,
    min: i64,
    max: i64,
    /// The names of the values from `min` on, separated by spaces.
    names: &'static str,
}

const MINUTE: Field = Field { name: "minute", min: 0, max: 59, names: "" };
const HOUR: Field = Field { name: "hour", min: 0, max: 23, names: "" };
const MONTH_DAY: Field = Field { name: "day of the month", min: 1, max: 31, names: "" };
const MONTH: Field = Field {
    name: "month",
    min: 1,
    max: 12,
    names: "jan feb mar apr may jun jul aug sep oct nov dec",
};
/// Both 0 and 7 are Sunday.
const WEEKDAY: Field =
    Field { name: "day of the week", min: 0, max: 7, names: "sun mon tue wed thu fri sat" };

/// A set of a field's values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Values(u64);

impl Values {
    fn contains(self, value: i64) -> bool {
        (self.0 >> value) & 1 == 1
    }
}

impl Field {
    fn parse_value(&self, text: &str) -> Option<i64> {
        let mut names = self.names.split_whitespace();
        let name_index = names.position(|name| name.eq_ignore_ascii_case(text));
        let value = name_index.map(|index| self.min + index as i64).or_else(|| text.parse().ok());
        value.filter(|value| (self.min..=self.max).contains(value))
    }

    /// Parses `*`, `A` or `A-B`, with an optional `/STEP`, into a bit set.
    fn parse_range(&self, text: &str) -> Option<u64> {
        let (range, step) = text.split_once('/').unwrap_or((text, "1"));
        let step = step.parse::<usize>().ok().filter(|step| (1..=60).contains(step))?;
        let (first, last) = match range.split_once('-') {
            Some((first, last)) => (self.parse_value(first)?, self.parse_value(last)?),
            None if range == "*" => (self.min, self.max),
            None if text.contains('/') => (self.parse_value(range)?, self.max),
            None => (self.parse_value(range)?, self.parse_value(range)?),
        };
        // `SAT-SUN` ends with the Sunday that is numbered 7.
        let last = if self.name == WEEKDAY.name && first > 0 && last == 0 { 7 } else { last };
        (first <= last).then(|| (first..=last).step_by(step).map(|value| 1u64 << value).sum())
    }

    fn parse(&self, text: &str) -> Result<Values, String> {
        let bits =
            text.split(',').try_fold(0u64, |bits, part| Some(bits | self.parse_range(part)?));
        let Field { name, min, max, .. } = self;
        bits.map(Values).ok_or_else(|| {
            format!("{text:?} is not a valid {name}: use {min} to {max}, *, A-B, */STEP or a list")
        })
    }
}

/// The five fields of a crontab line.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Fields {
    minutes: Values,
    hours: Values,
    month_days: Values,
    months: Values,
    weekdays: Values,
    /// Whether both day fields are restricted. A day then has to match only one, as in cron.
    either_day: bool,
}

/// A parsed schedule.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Cron {
    /// Every multiple of this many seconds since 1970.
    Every(i64),
    Fields(Fields),
}

fn parse_interval(text: &str) -> Option<i64> {
    let mut units = [('s', 1), ('m', 60), ('h', 3_600)].into_iter();
    let (count, unit) =
        units.find_map(|(suffix, unit)| Some((text.strip_suffix(suffix)?, unit)))?;
    count.parse::<u16>().ok().filter(|count| *count > 0).map(|count| i64::from(count) * unit)
}

impl Cron {
    pub fn parse(text: &str) -> Result<Cron, String> {
        let expanded = MACROS.into_iter().find(|(name, _)| *name == text.trim());
        let text = expanded.map_or(text, |(_, fields)| fields);
        match text.split_whitespace().collect::<Vec<_>>()[..] {
            ["@every", interval] => parse_interval(interval)
                .map(Cron::Every)
                .ok_or_else(|| format!("{interval:?} is not an interval such as 30s, 10m or 6h")),
            [minute, hour, month_day, month, weekday] => Ok(Cron::Fields(Fields {
                minutes: MINUTE.parse(minute)?,
                hours: HOUR.parse(hour)?,
                month_days: MONTH_DAY.parse(month_day)?,
                months: MONTH.parse(month)?,
                weekdays: WEEKDAY.parse(weekday)?,
                either_day: !month_day.starts_with('*') && !weekday.starts_with('*'),
            })),
            _ => Err(
                "expected five fields (minute, hour, day, month, day of the week), a name such \
                      as @daily, or @every 10m"
                    .into(),
            ),
        }
    }

    /// Returns the first matching time after `time`, both as Unix times in seconds.
    pub fn next_after(&self, time: i64, zone: &ZoneRules) -> Option<i64> {
        match self {
            Cron::Every(interval) => Some((time / interval + 1) * interval),
            Cron::Fields(fields) => {
                let yesterday = (time + zone.offset_at(time)).div_euclid(DAY) - 1;
                let mut days =
                    (yesterday..yesterday + SEARCH_DAYS).filter(|day| fields.matches_day(*day));
                days.find_map(|day| {
                    fields
                        .times_on(day, zone)
                        .into_iter()
                        .filter(|candidate| *candidate > time)
                        .min()
                })
            }
        }
    }
}

impl Fields {
    /// Returns whether a day matches, counted from 1970.
    fn matches_day(&self, day: i64) -> bool {
        let date = date(day * DAY);
        let weekday = i64::from(date.weekday().to_sunday_zero_offset());
        let matches_weekday =
            self.weekdays.contains(weekday) || weekday == 0 && self.weekdays.contains(7);
        let matches_month_day = self.month_days.contains(date.day().into());
        let day_matches = if self.either_day {
            matches_weekday || matches_month_day
        } else {
            matches_weekday && matches_month_day
        };
        day_matches && self.months.contains(date.month().into())
    }

    /// Lists the matching times of a local day. Across a daylight saving transition, an hourly
    /// schedule follows elapsed time. Any other schedule runs once for a skipped or repeated local
    /// time.
    fn times_on(&self, day: i64, zone: &ZoneRules) -> Vec<i64> {
        let before = zone.offset_at((day - 1) * DAY);
        let after = zone.offset_at((day + 2) * DAY);
        let is_hourly = (0..24).all(|hour| self.hours.contains(hour));
        let minutes = (0..DAY / 60).filter(|minute_of_day| {
            self.hours.contains(minute_of_day / 60) && self.minutes.contains(minute_of_day % 60)
        });
        let mut times = Vec::new();
        for local in minutes.map(|minute| day * DAY + minute * 60) {
            let exists = |offset: i64| zone.offset_at(local - offset) == offset;
            if before == after {
                times.push(local - before);
            } else if is_hourly {
                let offsets = [before, after].into_iter().filter(|offset| exists(*offset));
                times.extend(offsets.map(|offset| local - offset));
            } else {
                times.push(local - if exists(after) && !exists(before) { after } else { before });
            }
        }
        times
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::periodic::calendar::{HISTORY_START, format_time};

    /// Returns the next matches in UTC, from the start of a day counted from January 1, 2025.
    fn next<const N: usize>(cron: &str, zone: &str, day: i64) -> [String; N] {
        let cron = Cron::parse(cron).expect("the expression is valid");
        let zone = ZoneRules::from_posix(zone).expect("the zone is valid");
        let mut time = HISTORY_START + day * DAY;
        std::array::from_fn(|_| {
            time = cron.next_after(time, &zone).expect("the expression matches again");
            format_time(time)[..16].to_owned()
        })
    }

    #[test]
    fn matches_steps_names_and_both_day_fields() {
        let utc = |cron: &str| next::<2>(cron, "UTC0", 0);
        assert_eq!(utc("*/20 9-17 * * *"), ["2025-01-01T09:00", "2025-01-01T09:20"]);
        assert_eq!(utc("0 3 * * SAT,7"), ["2025-01-04T03:00", "2025-01-05T03:00"]);
        assert_eq!(utc("0 3 * * SAT-SUN"), utc("0 3 * * SAT,7"));
        assert_eq!(utc("0 0 2 * fri"), ["2025-01-02T00:00", "2025-01-03T00:00"]);
        assert_eq!(utc("0 0 29 feb *"), ["2028-02-29T00:00", "2032-02-29T00:00"]);
        assert_eq!(utc("@monthly"), ["2025-02-01T00:00", "2025-03-01T00:00"]);
        assert_eq!(utc("@every 6h"), ["2025-01-01T06:00", "2025-01-01T12:00"]);
    }

    #[test]
    fn nightly_job_runs_once_when_the_clocks_change() {
        // In 2025, 02:30 is skipped on March 30 (day 88), and repeated on October 26 (day 298).
        let berlin = |cron: &str, day| next::<2>(cron, "CET-1CEST,M3.5.0,M10.5.0/3", day);
        assert_eq!(berlin("30 2 * * *", 88), ["2025-03-30T01:30", "2025-03-31T00:30"]);
        assert_eq!(berlin("30 2 * * *", 298), ["2025-10-26T00:30", "2025-10-27T01:30"]);
        assert_eq!(berlin("30 * * * *", 88), ["2025-03-30T00:30", "2025-03-30T01:30"]);
        assert_eq!(berlin("30 * * * *", 298), ["2025-10-26T00:30", "2025-10-26T01:30"]);
    }

    #[test]
    fn rejects_invalid_expressions() {
        let fields = ["60 * * * *", "*/0 * * * *", "* 5-1 * * *", "* * 0 * *", "* * * * 1,"];
        for bad in fields.into_iter().chain(["", "* * * * * *", "@every 0s", "@every 5", "@often"])
        {
            assert!(Cron::parse(bad).is_err(), "{bad}");
        }
    }
}
