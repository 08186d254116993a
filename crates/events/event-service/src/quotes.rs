//! Has the members erase what their incidents quote of the events that are to be deleted.
//!
//! **Invariant**: the quotes go before their events. Afterwards, a deletion that is repeated after a
//! failure would no longer know them.

use crate::part::{Question, Work};
use crate::peers::Call;
use crate::{Events, Peer, RECORD_STREAM};
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use synod_events::{Direction, Error, Event, Kind, Page, Plan, Want, label};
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

/// Returns the texts of an event that an incident may quote.
fn quotable(event: &Event) -> Vec<String> {
    // No incident quotes a pushed line. Its sender chooses the name of its service, and so could
    // erase from another team's incidents.
    let is_pushed =
        event.label(label::RUN).is_empty() && event.label(label::STREAM) != RECORD_STREAM;

    match Kind::of(&event.labels) {
        Some(Kind::Error) if !is_pushed => vec![event.field("message")],
        Some(Kind::Request) => vec![event.field("client")],
        Some(Kind::Span) => {
            let span = event.span();
            span.exception.into_iter().chain(span.attributes).collect()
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

    /// Erases the quotes of the events that a deletion selects.
    pub(crate) async fn erase_quotes(&self, deletion: &Work, peers: &[Peer]) -> Result<(), Error> {
        let mut quotes = Quotes::new();
        let mut bytes = 0;

        for kind in quoted_kinds(&deletion.plan) {
            let mut next =
                Some(Page { limit: PAGE_EVENTS, direction: Direction::Forward, ..Page::default() });
            while let Some(page) = next {
                let mut question = Question { kind: Some(kind), ..deletion.question.clone() };
                question.request.want = Want::Events(page.clone());
                let answer = self.answer(&Work::new(question)?).await?;

                for event in &answer.page {
                    for mut text in quotable(event) {
                        text.truncate(text.floor_char_boundary(QUOTE_BYTES_MAX));
                        let quote = (event.label(label::SERVICE).to_owned(), text);
                        let length = quote.0.len() + quote.1.len();
                        bytes += if quotes.insert(quote) { length } else { 0 };
                    }
                    if bytes >= CALL_BYTES {
                        self.erase_quotes_everywhere(std::mem::take(&mut quotes), peers).await?;
                        bytes = 0;
                    }
                }

                let last = answer.page.last().filter(|_| answer.has_more);
                next = last.map(|last| Page { start: Some(last.position.next()), ..page });
            }
        }
        self.erase_quotes_everywhere(quotes, peers).await
    }
}
