//! A request that is parsed and checked.

use super::groups::Groups;
use super::page::Selected;
use super::{Collected, STREAMS_MAX, State};
use crate::{
    Answer, Cursor, Direction, EVENTS_MAX, Error, Kind, Labels, Page, Position, Request, Want,
    label,
};
use std::collections::BTreeMap;
use std::ops::Range;
use synod_logql::{Matcher, Partial, Query, Steps};

pub struct Plan {
    request: Request,
    query: Query,
    /// The evaluation times of a metric query.
    steps: Option<Steps>,
    /// The start of the retention.
    oldest_ns: i64,
    /// The times before which the events of some applications are left out.
    starts: BTreeMap<String, i64>,
}

impl Plan {
    /// Plans a request that is asked at `now_ns`. Events before `oldest_ns` are left out.
    pub fn new(request: Request, now_ns: i64, oldest_ns: i64) -> Result<Plan, Error> {
        let query = Query::parse(&request.query)?;
        if let Want::Events(Page { limit, .. }) = request.want
            && limit > EVENTS_MAX
        {
            return Err(Error::Invalid(format!("the limit {limit} is above {EVENTS_MAX}")));
        }

        let end_ns = request.until_ns.unwrap_or(now_ns);
        let steps = match (query.is_metric(), request.step_ns, request.since_ns) {
            (false, ..) => None,
            (true, None, _) => Some(Steps::new(end_ns, end_ns, 1)?),
            (true, Some(step_ns), Some(start_ns)) => Some(Steps::new(start_ns, end_ns, step_ns)?),
            (true, Some(_), None) => {
                return Err(Error::Invalid("a query with a step needs a start".into()));
            }
        };
        Ok(Plan { request, query, steps, oldest_ns, starts: BTreeMap::new() })
    }

    /// Leaves out the events of applications before their times.
    pub fn starting_at(self, starts: BTreeMap<String, i64>) -> Plan {
        Plan { starts, ..self }
    }

    /// Reads the streams with these labels, whatever the query says about them.
    pub fn pinned_to(mut self, labels: &Labels) -> Result<Plan, Error> {
        labels.iter().try_for_each(|(name, value)| self.query.pin_label(name, value))?;
        Ok(self)
    }

    pub(super) fn start_of(&self, labels: &Labels) -> i64 {
        let start = labels.get(label::APPLICATION).and_then(|name| self.starts.get(name));
        start.copied().unwrap_or(i64::MIN)
    }

    pub fn request(&self) -> &Request {
        &self.request
    }

    pub fn query(&self) -> &Query {
        &self.query
    }

    /// Returns the numbers of its scans.
    pub fn scans(&self) -> Range<usize> {
        0..self.query.scans().len()
    }

    fn page(&self) -> Option<&Page> {
        match &self.request.want {
            Want::Events(page) if self.steps.is_none() => Some(page),
            _ => None,
        }
    }

    /// Returns the cursor of the answer that this request follows.
    pub fn cursor(&self) -> Option<&Cursor> {
        self.page()?.after.as_ref()
    }

    /// Returns whether it is best to read the oldest events first.
    pub fn is_forward(&self) -> bool {
        self.page().is_some_and(|page| page.direction == Direction::Forward)
    }

    pub(super) fn includes(&self, position: Position) -> bool {
        self.page().is_none_or(|page| {
            page.start.is_none_or(|start| position >= start)
                && page.before.is_none_or(|before| position < before)
        })
    }

    /// Returns the times that a scan asks for, whatever the retention. An open start is `i64::MIN`.
    pub fn requested_window(&self, scan: usize) -> Range<i64> {
        if let Some(steps) = self.steps {
            let window = self.query.scans()[scan].window(steps);
            let within = self.request.within_ns.clone().unwrap_or(i64::MIN..i64::MAX);
            return window.start.max(within.start)..window.end.min(within.end);
        }

        let first = self.page().and_then(|page| page.start).map(|start| start.time_ns);
        let last = self.page().and_then(|page| page.before).map(|before| before.time_ns);
        let start = self.request.since_ns.max(first).unwrap_or(i64::MIN);
        let end = self.request.until_ns.unwrap_or(i64::MAX);
        start..last.map_or(end, |last| end.min(last.saturating_add(1)))
    }

    /// Returns the times that a scan reads.
    pub fn window(&self, scan: usize) -> Range<i64> {
        let requested = self.requested_window(scan);
        requested.start.max(self.oldest_ns)..requested.end
    }

    fn matchers<'a>(&'a self, scan: usize, name: &'a str) -> impl Iterator<Item = &'a Matcher> {
        self.query.scans()[scan].matchers().iter().filter(move |matcher| matcher.name == name)
    }

    /// Returns whether a scan reads events of a kind.
    pub fn reads_kind(&self, scan: usize, kind: Kind) -> bool {
        let mut matchers = self.matchers(scan, label::KIND).peekable();
        match matchers.peek() {
            None => kind == Kind::Log,
            Some(_) => matchers.all(|matcher| matcher.matches(kind.name())),
        }
    }

    /// Returns whether a scan reads events of an application.
    pub fn reads_application(&self, scan: usize, application: &str) -> bool {
        self.matchers(scan, label::APPLICATION).all(|matcher| matcher.matches(application))
    }

    /// Returns the only application that a scan can read, if its selector names one.
    pub fn named_application(&self, scan: usize) -> Option<&str> {
        self.matchers(scan, label::APPLICATION).find_map(Matcher::equal_to)
    }

    /// Returns whether a scan could select events of a kind from a stream, of which only some labels
    /// are known.
    pub fn could_select(&self, scan: usize, kind: Kind, known: &Labels) -> bool {
        let matches = |(name, value): (&String, &String)| {
            name == label::KIND || self.matchers(scan, name).all(|matcher| matcher.matches(value))
        };
        self.reads_kind(scan, kind) && known.iter().all(matches)
    }

    /// Returns the result of a scan over no events.
    pub fn empty(&self, scan: usize) -> Collected {
        Collected(match (self.steps, &self.request.want) {
            (Some(steps), _) => State::Series(Partial::new(&self.query.scans()[scan], steps)),
            (None, Want::Events(page)) => State::Events(Selected::new(page)),
            (None, Want::Groups(names)) => State::Groups(Groups::new(names)),
            (None, Want::Streams) => State::Streams(Default::default()),
        })
    }

    /// Makes the answer from the merged result of each scan.
    pub fn finish(&self, results: Vec<Collected>) -> Result<Answer, Error> {
        let mut answer = Answer::default();
        let mut partials = Vec::new();
        for Collected(state) in results {
            match state {
                State::Series(partial) => partials.push(partial),
                State::Events(selected) => (answer.page, answer.has_more) = selected.finish(),
                State::Groups(groups) => (answer.groups, answer.has_more) = groups.finish(),
                State::Streams(streams) => {
                    answer.has_more = streams.len() > STREAMS_MAX;
                    answer.streams = streams.into_iter().take(STREAMS_MAX).collect();
                }
            }
        }

        answer.series = self.steps.map(|steps| self.query.finish(steps, partials)).transpose()?;
        Ok(answer)
    }
}
