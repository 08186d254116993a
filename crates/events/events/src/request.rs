//! A question about events, and its form in a URL.

use crate::{Cursor, Error, NANOS_PER_MS, Position, millis, nanos};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::str::FromStr;

/// The maximum number of events in one answer.
pub const EVENTS_MAX: usize = 50_000;
const EVENTS_DEFAULT: usize = 1_000;

/// The end of the time range whose events an answer has, if it cannot have all.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Direction {
    /// The newest.
    #[default]
    Backward,
    /// The oldest.
    Forward,
}

/// Selects a part of the matching events.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Page {
    pub limit: usize,
    pub direction: Direction,
    /// The inclusive lower bound.
    pub start: Option<Position>,
    /// The exclusive upper bound.
    pub before: Option<Position>,
    /// Leaves out the events that had arrived when an earlier answer was made.
    pub after: Option<Cursor>,
}

impl Default for Page {
    fn default() -> Page {
        let direction = Direction::default();
        Page { limit: EVENTS_DEFAULT, direction, start: None, before: None, after: None }
    }
}

/// What an answer to a log query is made of. A metric query is always answered with series.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Want {
    Events(Page),
    /// One [`Group`](crate::Group) for each combination of these labels or fields.
    Groups(Vec<String>),
    /// The labels of the streams that the selector matches.
    Streams,
}

impl Default for Want {
    fn default() -> Want {
        Want::Events(Page::default())
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Request {
    /// LogQL. A selector without `kind` selects log lines.
    pub query: String,
    /// The inclusive start of the time range. The default is the start of the retention.
    pub since_ns: Option<i64>,
    /// Its exclusive end, or the last time at which a metric query is evaluated.
    pub until_ns: Option<i64>,
    /// The resolution of a metric query. Without it, the query is evaluated once.
    pub step_ns: Option<i64>,
    /// The only times whose events a metric query counts, although its ranges may reach further.
    pub within_ns: Option<Range<i64>>,
    pub want: Want,
    /// Whether whatever looks like a password is masked before the query sees it.
    pub is_masked: bool,
}

fn parse<T: FromStr<Err: std::fmt::Display>>(name: &str, value: &str) -> Result<T, Error> {
    value.parse().map_err(|e| Error::Invalid(format!("the parameter {name} is invalid: {e}")))
}

impl Request {
    /// Asks for a page of the events that match a query.
    pub fn events(query: impl ToString, page: Page) -> Request {
        Request { query: query.to_string(), want: Want::Events(page), ..Request::default() }
    }

    /// Reads a request from a query string.
    pub fn from_query(query: &str) -> Result<Request, Error> {
        let mut request = Request::default();
        let mut page = Page::default();
        let mut want = None;

        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            match (&*name, &*value) {
                ("query", _) => request.query = value.into_owned(),
                ("since_ms", _) => request.since_ns = Some(nanos(parse(&name, &value)?)),
                ("until_ms", _) => request.until_ns = Some(nanos(parse(&name, &value)?)),
                ("step_ms", _) => request.step_ns = Some(nanos(parse(&name, &value)?)),
                ("within_ms", _) => {
                    let (start, end) = value.split_once('-').unwrap_or((&value, ""));
                    request.within_ns =
                        Some(nanos(parse(&name, start)?)..nanos(parse(&name, end)?));
                }
                ("limit", _) => page.limit = parse(&name, &value)?,
                ("direction", "forward") => page.direction = Direction::Forward,
                ("direction", "backward") => page.direction = Direction::Backward,
                ("start", _) => page.start = Some(parse(&name, &value)?),
                ("before", _) => page.before = Some(parse(&name, &value)?),
                ("after", _) => page.after = Some(parse(&name, &value)?),
                ("groups", _) => {
                    want = Some(Want::Groups(value.split(',').map(Into::into).collect()))
                }
                ("streams", "1") => want = Some(Want::Streams),
                ("masked", "1") => request.is_masked = true,
                _ => return Err(Error::Invalid(format!("unknown parameter {name}={value}"))),
            }
        }

        Ok(Request { want: want.unwrap_or(Want::Events(page)), ..request })
    }

    /// Returns the query string, in which times are whole milliseconds.
    pub fn to_query(&self) -> String {
        let time = |time_ns: Option<i64>| time_ns.map(|time_ns| millis(time_ns).to_string());
        let range = |times: &Range<i64>| format!("{}-{}", millis(times.start), millis(times.end));
        let mut pairs = vec![
            ("query", Some(self.query.clone())),
            ("since_ms", time(self.since_ns)),
            ("until_ms", time(self.until_ns)),
            ("step_ms", time(self.step_ns.map(|step_ns| step_ns.max(NANOS_PER_MS)))),
            ("within_ms", self.within_ns.as_ref().map(range)),
            ("masked", self.is_masked.then(|| "1".into())),
        ];
        match &self.want {
            Want::Events(page) => pairs.extend([
                ("limit", Some(page.limit.to_string())),
                ("direction", (page.direction == Direction::Forward).then(|| "forward".into())),
                ("start", page.start.map(|position| position.to_string())),
                ("before", page.before.map(|position| position.to_string())),
                ("after", page.after.as_ref().map(Cursor::to_string)),
            ]),
            Want::Groups(names) => pairs.push(("groups", Some(names.join(",")))),
            Want::Streams => pairs.push(("streams", Some("1".into()))),
        }

        let pairs = pairs.into_iter().filter_map(|(name, value)| Some((name, value?)));
        form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_survive_a_url() {
        let position = Position { time_ns: 5, stream: u64::MAX, offset: 7 };
        let cursor = Cursor { time_ns: 9, writers: [(3, 4), (u64::MAX, 0)].into() };
        let page = Page {
            limit: 3,
            direction: Direction::Forward,
            start: Some(position),
            before: Some(position),
            after: Some(cursor),
        };

        for want in [Want::Events(page), Want::Groups(vec!["a".into(), "b".into()]), Want::Streams]
        {
            let request = Request {
                query: r#"{a="&=余"} |= "+""#.into(),
                since_ns: Some(nanos(1)),
                until_ns: Some(nanos(2)),
                step_ns: Some(nanos(3)),
                within_ns: Some(nanos(4)..nanos(5)),
                want,
                is_masked: true,
            };
            assert_eq!(Request::from_query(&request.to_query()), Ok(request));
        }
    }

    #[test]
    fn a_misspelt_parameter_is_refused() {
        assert!(Request::from_query("query=%7B%7D&since=1").is_err());
        assert!(Request::from_query("direction=sideways").is_err());
    }
}
