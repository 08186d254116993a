//! Reads the events of a query page by page, follows it, and reports its gaps.

use crate::CliResult;
use crate::client::ConnectArgs;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use synod_cli_base::access::access;
use synod_cli_base::note;
use synod_event_client::Reader;
use synod_events::{
    Answer, Cursor, Direction, EVENTS_MAX, Error, Event, Page, Position, Request, Want, nanos,
};
use synod_jobs_client::masking;

/// The time between a follower's queries.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The events that a command prints before it follows, if it does.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Past {
    All,
    Last(usize),
    /// As many of the newest as one answer has.
    Recent,
}

impl Past {
    /// A start or `--tail` bounds the output, so only a command without either is cut.
    pub fn new(tail: Option<Past>, since_ms: Option<u64>) -> Past {
        tail.unwrap_or(if since_ms.is_some() { Past::All } else { Past::Recent })
    }

    pub fn parse(text: &str) -> CliResult<Past> {
        match text {
            "all" => Ok(Past::All),
            _ => text.parse().map(Past::Last).map_err(|_| "expected a number, or all".into()),
        }
    }
}

pub(super) struct Feed {
    reader: Reader,
    since_ms: Option<u64>,
    until_ms: Option<u64>,
    /// The cursor of the first answer since the last poll.
    cursor: Option<Cursor>,
    /// The newest event of each stream since then. Later answers have events beyond the cursor.
    newest: BTreeMap<u64, Position>,
    count: usize,
    warnings: BTreeSet<String>,
    /// The warnings of the previous poll. One that has ceased is printed again if it returns.
    earlier_warnings: BTreeSet<String>,
}

impl Feed {
    pub async fn open(connect: &ConnectArgs, since_ms: Option<u64>, until_ms: Option<u64>) -> Feed {
        let endpoints = connect.reachable_first().await.endpoints;
        Feed {
            reader: Reader::new(endpoints, access().clone(), connect.time_limit()),
            since_ms,
            until_ms,
            cursor: None,
            newest: BTreeMap::new(),
            earlier_warnings: BTreeSet::new(),
            count: 0,
            warnings: BTreeSet::new(),
        }
    }

    pub fn reader(&self) -> &Reader {
        &self.reader
    }

    /// Returns a request for the feed's time range.
    pub fn request(&self, query: &str, want: Want) -> Request {
        Request {
            query: query.to_owned(),
            since_ns: self.since_ms.map(nanos),
            until_ns: self.until_ms.map(nanos),
            step_ns: None,
            within_ns: None,
            want,
            is_masked: masking::is_requested(),
        }
    }

    /// Asks once, and warns of the gaps that it has not mentioned yet.
    pub async fn ask(&mut self, request: &Request) -> Result<Answer, Error> {
        let answer = self.reader.query(request).await?;
        answer.gaps.iter().for_each(|gap| self.warn(&gap.message));
        self.cursor.get_or_insert_with(|| answer.cursor.clone());
        Ok(answer)
    }

    fn warn(&mut self, warning: &str) {
        if self.warnings.insert(warning.to_owned()) && !self.earlier_warnings.contains(warning) {
            note(&format!("warning: {warning}"));
        }
    }

    pub fn has_gaps(&self) -> bool {
        !self.warnings.is_empty()
    }

    pub fn has_found_any(&self) -> bool {
        self.count > 0
    }

    /// Fails if nothing was found although something was missing, which is no proof of absence.
    pub fn finish(&self) -> CliResult {
        match self.has_gaps() && !self.has_found_any() {
            true => Err("found nothing, but some events are missing".into()),
            false => Ok(()),
        }
    }

    async fn page(&mut self, query: &str, page: Page) -> Result<Answer, Error> {
        let answer = self.ask(&self.request(query, Want::Events(page))).await?;
        self.count += answer.page.len();
        Ok(answer)
    }

    fn note_newest(&mut self, events: &[Event]) {
        for Event { position, .. } in events {
            let newest = self.newest.entry(position.stream).or_insert(*position);
            *newest = (*position).max(*newest);
        }
    }

    /// Returns the last `count` events of a query, oldest first.
    pub async fn last(&mut self, query: &str, count: usize) -> CliResult<Vec<Event>> {
        let mut events = Vec::new();
        loop {
            let limit = (count - events.len()).min(EVENTS_MAX);
            let before = events.first().map(|first: &Event| first.position);
            let answer = self.page(query, Page { limit, before, ..Page::default() }).await;
            let Answer { page, has_more, .. } = answer.map_err(|e| e.to_string())?;

            self.note_newest(&page);
            events.splice(..0, page);
            if !has_more || events.len() >= count {
                return Ok(events);
            }
        }
    }

    /// Passes the events that are stored already to `print`, oldest first.
    pub async fn past(
        &mut self,
        query: &str,
        past: Past,
        mut print: impl FnMut(&[Event]),
    ) -> CliResult {
        match past {
            Past::Last(count) => print(&self.last(query, count).await?),
            Past::All => self.forward(query, None, print).await.map_err(|e| e.to_string())?,
            Past::Recent => {
                let answer = self.page(query, Page { limit: EVENTS_MAX, ..Page::default() }).await;
                let answer = answer.map_err(|e| e.to_string())?;
                if answer.has_more {
                    note(
                        "older lines are left out; --since TIME prints all lines from that time on",
                    );
                }
                self.note_newest(&answer.page);
                print(&answer.page);
            }
        }
        Ok(())
    }

    async fn forward(
        &mut self,
        query: &str,
        after: Option<Cursor>,
        mut print: impl FnMut(&[Event]),
    ) -> Result<(), Error> {
        let mut page =
            Page { limit: EVENTS_MAX, direction: Direction::Forward, after, ..Page::default() };
        loop {
            let answer = self.page(query, page.clone()).await?;
            if page.after.is_none() || page.start.is_some() {
                self.note_newest(&answer.page);
            }
            print(&answer.page);

            match answer.page.last().filter(|_| answer.has_more) {
                Some(last) => page.start = Some(last.position.next()),
                None => return Ok(()),
            }
        }
    }

    /// Passes the events that have arrived since the last call to `print`. A cluster that cannot answer
    /// is only a warning, because the next call catches up.
    pub async fn poll(&mut self, query: &str, mut print: impl FnMut(&[Event])) -> CliResult {
        self.earlier_warnings = std::mem::take(&mut self.warnings);
        let after = self.cursor.take();
        let printed = std::mem::take(&mut self.newest);
        let is_new = |event: &&Event| {
            printed.get(&event.position.stream).is_none_or(|last| event.position > *last)
        };

        let print =
            |events: &[Event]| print(&Vec::from_iter(events.iter().filter(is_new).cloned()));
        match self.forward(query, after.clone(), print).await {
            Err(Error::Unavailable(reason)) => {
                self.cursor = after;
                self.newest.extend(printed);
                self.warn(&format!("{reason}; retrying"));
                Ok(())
            }
            result => result.map_err(|e| e.to_string()),
        }
    }
}
