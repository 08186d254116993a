//! Reads the events of a query page by page, follows it, and reports its gaps.

use crate::CliResult;
use crate::client::ConnectArgs;
use futures_util::{StreamExt, TryStreamExt, stream};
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
/// The queries that one command has in flight.
const QUERIES_AT_ONCE: usize = 4;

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
        self.note_answer(&answer);
        Ok(answer)
    }

    fn note_answer(&mut self, answer: &Answer) {
        answer.gaps.iter().for_each(|gap| self.warn(&gap.message));
        self.cursor.get_or_insert_with(|| answer.cursor.clone());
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

    /// Reads the pages with the last `count` events of a query, newest first.
    async fn last_pages(&self, query: &str, mut count: usize) -> CliResult<Vec<Answer>> {
        let mut answers = Vec::new();
        let mut before = None;
        loop {
            let page = Page { limit: count.min(EVENTS_MAX), before, ..Page::default() };
            let answer = self.reader.query(&self.request(query, Want::Events(page))).await;
            let answer = answer.map_err(|e| e.to_string())?;

            count = count.saturating_sub(answer.page.len());
            before = answer.page.first().map(|first| first.position).or(before);
            let is_last = !answer.has_more || count == 0;

            answers.push(answer);
            if is_last {
                return Ok(answers);
            }
        }
    }

    fn join_pages(&mut self, answers: Vec<Answer>) -> Vec<Event> {
        for answer in &answers {
            self.note_answer(answer);
            self.note_newest(&answer.page);
            self.count += answer.page.len();
        }
        answers.into_iter().rev().flat_map(|answer| answer.page).collect()
    }

    /// Returns the last `count` events of a query, oldest first.
    pub async fn last(&mut self, query: &str, count: usize) -> CliResult<Vec<Event>> {
        let answers = self.last_pages(query, count).await?;
        Ok(self.join_pages(answers))
    }

    /// Returns the last `count` events of each query, in no order.
    pub async fn last_of_each(
        &mut self,
        queries: &[String],
        count: usize,
    ) -> CliResult<Vec<Event>> {
        // A follower goes on from the first cursor, so no other answer may be older than that.
        let Some((first, others)) = queries.split_first() else { return Ok(Vec::new()) };
        let mut events = self.last(first, count).await?;

        let reads = Vec::from_iter(others.iter().map(|query| self.last_pages(query, count)));
        let all: Vec<_> = stream::iter(reads).buffered(QUERIES_AT_ONCE).try_collect().await?;
        for answers in all {
            events.extend(self.join_pages(answers));
        }
        Ok(events)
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
