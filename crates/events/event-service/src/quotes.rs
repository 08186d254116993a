//! Has the members erase what incidents and crashes quote of the events that are to be deleted.
//!
//! **Invariant**: the quotes go before their events. Afterwards, a deletion that is repeated after a
//! failure would no longer know them.

use crate::part::{Question, Work};
use crate::peers::Call;
use crate::{Events, Peer, RECORD_STREAM};
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use synod_events::{Answer, Direction, Error, Event, Group, Kind, Page, Plan, Want, label};
use synod_masking::Erasure;
use synod_task::BoxFuture;

/// Erases quotes on one member.
pub type EraseQuotes =
    Box<dyn Fn(Arc<Erasure>) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Pairs of a service and a text.
pub(crate) type Quotes = BTreeSet<(String, String)>;

const PAGE_EVENTS: usize = 5_000;
/// The size of the quotes in one call. JSON may need several bytes for one.
const CALL_BYTES: usize = 2 << 20;
/// An incident quotes no more of a text.
const QUOTE_BYTES_MAX: usize = 640;
/// The record of a crash has no more of a stream.
const TAIL_BYTES: usize = 4 << 10;
const TAIL_LINES_MAX: usize = 1_024;
/// A shorter line, such as `ok`, would blot out the words of an incident's own sentences.
const LINE_BYTES_MIN: usize = 8;

/// Returns the texts of an event that an incident may quote.
fn quotable(event: &Event) -> Vec<String> {
    // No incident quotes a pushed line. Its sender chooses the name of its service, and so could
    // erase from another team's incidents.
    let is_pushed =
        event.label(label::RUN).is_empty() && event.label(label::STREAM) != RECORD_STREAM;

    match Kind::of(&event.labels) {
        Some(Kind::Error) if !is_pushed => vec![event.field("message")],
        Some(Kind::Request) => vec![event.field("client"), event.field("agent")],
        Some(Kind::Span) => {
            let span = event.span();
            let name = Some(event.line.clone()).filter(|name| name.len() >= LINE_BYTES_MIN);
            span.exception.into_iter().chain(name).chain(span.attributes).collect()
        }
        _ => Vec::new(),
    }
}

/// Returns the kinds of quotable events that a deletion removes. An error goes with its lines.
fn quoted_kinds(plan: &Plan) -> impl Iterator<Item = Kind> {
    [Kind::Error, Kind::Request, Kind::Span].into_iter().filter(|kind| {
        plan.reads_kind(0, *kind) || *kind == Kind::Error && plan.reads_kind(0, Kind::Log)
    })
}

impl Events {
    /// Sets the way in which this member erases quotes. Only the first call counts.
    pub fn on_deletion(&self, erase: EraseQuotes) {
        let _ = self.0.erase_quotes.set(erase);
    }

    pub(crate) async fn erase_quotes_here(&self, quotes: &Quotes) -> Result<(), Error> {
        let Some(erase) = self.0.erase_quotes.get() else { return Ok(()) };

        erase(Arc::new(quotes.iter().collect())).await.map_err(|reason| {
            Error::InDoubt(format!("cannot remove the events' quotes from incidents: {reason}"))
        })
    }

    async fn erase_quotes_everywhere(&self, quotes: Quotes, peers: &[Peer]) -> Result<(), Error> {
        if quotes.is_empty() {
            return Ok(());
        }

        let call = Call::EraseQuotes(quotes.clone());
        let replies = join_all(peers.iter().map(|peer| self.require::<()>(peer, &call)));
        let (own, replies) = tokio::join!(self.erase_quotes_here(&quotes), replies);
        replies.into_iter().fold(own, Result::and)
    }

    /// Asks about those of a deletion's events that have some labels.
    async fn ask_about(
        &self,
        deletion: &Work,
        pinned: &[(&str, &str)],
        want: Want,
    ) -> Result<Answer, Error> {
        let pinned = pinned.iter().map(|&(name, value)| (name.into(), value.into())).collect();
        let mut question = Question { pinned, ..deletion.question.clone() };
        question.request.want = want;
        self.answer(&Work::new(question)?).await
    }

    /// Erases the quotes of the events that a deletion selects.
    pub(crate) async fn erase_quotes(&self, deletion: &Work, peers: &[Peer]) -> Result<(), Error> {
        let mut pending = Pending { events: self, peers, quotes: Quotes::new(), bytes: 0 };
        if deletion.plan.reads_kind(0, Kind::Log) {
            self.add_last_lines(deletion, &mut pending).await?;
        }

        for kind in quoted_kinds(&deletion.plan) {
            let mut next =
                Some(Page { limit: PAGE_EVENTS, direction: Direction::Forward, ..Page::default() });
            while let Some(page) = next {
                let want = Want::Events(page.clone());
                let answer = self.ask_about(deletion, &[(label::KIND, kind.name())], want).await?;

                for event in &answer.page {
                    for mut text in quotable(event) {
                        text.truncate(text.floor_char_boundary(QUOTE_BYTES_MAX));
                        pending.add(event, text).await?;
                    }
                }

                let last = answer.page.last().filter(|_| answer.has_more);
                next = last.map(|last| Page { start: Some(last.position.next()), ..page });
            }
        }
        pending.send().await
    }

    /// Adds the lines that the record of a crash may have. Those are among the last deleted lines of
    /// their stream.
    async fn add_last_lines(
        &self,
        deletion: &Work,
        pending: &mut Pending<'_>,
    ) -> Result<(), Error> {
        let of_lines = (label::KIND, Kind::Log.name());
        let by_stream = Want::Groups(vec![label::RUN.into(), label::STREAM.into()]);

        for Group { last, .. } in self.ask_about(deletion, &[of_lines], by_stream).await?.groups {
            // A pushed line is in no such record.
            if last.label(label::RUN).is_empty() {
                continue;
            }

            let own = |name| (name, last.label(name));
            let pinned = [of_lines, own(label::APPLICATION), own(label::RUN), own(label::STREAM)];
            let page = Page { limit: TAIL_LINES_MAX, ..Page::default() };
            let answer = self.ask_about(deletion, &pinned, Want::Events(page)).await?;

            let mut room = TAIL_BYTES;
            for event in answer.page.iter().rev() {
                let written = String::from_utf8_lossy(event.bytes());
                for line in BTreeSet::from([written.trim_end(), event.line.trim_end()]) {
                    if line.trim_start().len() >= LINE_BYTES_MIN {
                        let start = line.ceil_char_boundary(line.len().saturating_sub(TAIL_BYTES));
                        pending.add(event, line[start..].to_owned()).await?;
                    }
                }

                let Some(left) = room.checked_sub(written.len() + 1) else { break };
                room = left;
            }
        }
        Ok(())
    }
}

/// The quotes that the members have yet to get.
struct Pending<'a> {
    events: &'a Events,
    peers: &'a [Peer],
    quotes: Quotes,
    bytes: usize,
}

impl Pending<'_> {
    async fn add(&mut self, event: &Event, text: String) -> Result<(), Error> {
        let quote = (event.label(label::SERVICE).to_owned(), text);
        let length = quote.0.len() + quote.1.len();
        self.bytes += if self.quotes.insert(quote) { length } else { 0 };

        if self.bytes >= CALL_BYTES { self.send().await } else { Ok(()) }
    }

    async fn send(&mut self) -> Result<(), Error> {
        self.bytes = 0;
        self.events.erase_quotes_everywhere(std::mem::take(&mut self.quotes), self.peers).await
    }
}
