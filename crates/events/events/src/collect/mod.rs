//! Evaluates a request over rows.
//!
//! **Invariant**: the result does not depend on the order of the rows, or on how they are split
//! among collectors whose results are merged.

mod groups;
mod page;
mod plan;

pub use plan::Plan;

use crate::{
    Block, Error, Event, Kind, Labels, Position, Rows, Texts, Want, fields_as_line, label,
};
use groups::Groups;
use page::Selected;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use synod_logql::{Entry, NameId, Output, Partial, Scan, StreamScan};

/// The maximum number of streams in an answer.
const STREAMS_MAX: usize = 50_000;

/// Masks a text of an application.
pub type LineMask = dyn Fn(&str, &str) -> Result<String, Error> + Send + Sync;

/// The result of one scan over a part of the events.
#[derive(Serialize, Deserialize)]
pub struct Collected(State);

#[derive(Serialize, Deserialize)]
enum State {
    Events(Selected),
    Series(Partial),
    Groups(Groups),
    Streams(BTreeSet<Labels>),
}

impl Collected {
    pub fn merge(&mut self, other: Collected) -> Result<(), Error> {
        match (&mut self.0, other.0) {
            (State::Events(own), State::Events(other)) => own.merge(other),
            (State::Series(own), State::Series(other)) => own.merge(other)?,
            (State::Groups(own), State::Groups(other)) => own.merge(other),
            (State::Streams(own), State::Streams(other)) => own.extend(other),
            _ => return Err(Error::Unreadable("a node has answered another question".into())),
        }
        Ok(())
    }

    /// Returns whether events between two times, both inclusive, could change the result.
    pub fn has_room_for(&self, first_ns: i64, last_ns: i64) -> bool {
        match &self.0 {
            State::Events(selected) => selected.has_room_for(first_ns, last_ns),
            _ => true,
        }
    }
}

/// Runs one scan of a plan.
pub struct Collector<'a> {
    plan: &'a Plan,
    scan: &'a Scan,
    window: Range<i64>,
    first_sequence: u64,
    mask: Option<&'a LineMask>,
    collected: Collected,
}

impl<'a> Collector<'a> {
    /// Starts the scan with a number. `mask` is required if the request is masked.
    pub fn new(plan: &'a Plan, scan: usize, mask: Option<&'a LineMask>) -> Collector<'a> {
        Collector {
            plan,
            scan: &plan.query().scans()[scan],
            window: plan.window(scan),
            first_sequence: 0,
            mask,
            collected: plan.empty(scan),
        }
    }

    /// Restricts a request that follows an earlier answer to the new events of a store.
    pub fn for_writer(mut self, writer: u64) -> Collector<'a> {
        if let Some(cursor) = self.plan.cursor() {
            match cursor.writers.get(&writer) {
                Some(next) => self.first_sequence = *next,
                None => self.window.start = self.window.start.max(cursor.time_ns),
            }
        }
        self
    }

    /// Returns whether events between two times, up to a sequence number, could change the result.
    pub fn could_use(&self, first_ns: i64, last_ns: i64, last_sequence: u64) -> bool {
        last_ns >= self.window.start
            && first_ns < self.window.end
            && last_sequence >= self.first_sequence
            && self.collected.has_room_for(first_ns, last_ns)
    }

    /// Returns the trace ID that all selected events have, if the query names one.
    pub fn required_trace_id(&self) -> Option<&str> {
        self.scan.required_value("trace_id").filter(|id| !id.is_empty())
    }

    /// Returns a text that all selected events have in their stored line.
    pub fn required_text(&self, kind: Option<Kind>) -> Option<&'a str> {
        let is_stored = self.mask.is_none() && !kind.is_some_and(Kind::has_only_fields);
        self.scan.required_text().filter(|text| is_stored && !text.is_empty())
    }

    pub fn finish(self) -> Collected {
        self.collected
    }

    /// Evaluates the rows of one stream.
    pub fn add(
        &mut self,
        labels: &Labels,
        rows: &dyn Rows,
        range: Range<usize>,
    ) -> Result<(), Error> {
        if !self.scan.matches(labels) {
            return Ok(());
        }

        let wanted = self.wanted_rows(labels, rows, range)?;
        if wanted.is_empty() {
            return Ok(());
        }
        if let State::Streams(streams) = &mut self.collected.0 {
            if streams.len() <= STREAMS_MAX && !streams.contains(labels) {
                streams.insert(labels.clone());
            }
            return Ok(());
        }

        let mut scan = self.scan.stream(labels);
        let is_grouped = matches!(self.plan.request().want, Want::Groups(_));
        let source = Source { labels: Arc::new(labels.clone()), rows, mask: self.mask };
        let extracted = match self.collected.0 {
            State::Series(_) => source.extracted(&scan)?,
            _ => None,
        };
        let needs = match extracted {
            Some(_) => Needs { line: false, fields: false, ..Needs::of(&scan) },
            None if is_grouped => Needs::ALL,
            None => Needs::of(&scan),
        };
        let columns = source.columns(&wanted, needs)?;

        match &mut self.collected.0 {
            State::Series(partial) => {
                for row in wanted {
                    for (field, values) in extracted.iter().flatten() {
                        scan.supply(*field, values.get(row));
                    }
                    scan.accumulate(&columns.entry(row), partial)?;
                }
                Ok(())
            }
            State::Events(selected) => {
                selected.add(self.plan, &source, &columns, &mut scan, wanted)
            }
            State::Groups(groups) => groups.add(&source, &columns, &mut scan, wanted),
            State::Streams(_) => Ok(()),
        }
    }

    /// Returns the rows of a block that the scan selects, in order.
    pub fn matching_rows(&self, block: &Block) -> Result<Vec<usize>, Error> {
        if !self.scan.matches(&block.labels) {
            return Ok(Vec::new());
        }

        let mut wanted = self.wanted_rows(&block.labels, block, 0..block.len())?;
        let source =
            Source { labels: Arc::new(block.labels.clone()), rows: block, mask: self.mask };
        let columns = source.columns(&wanted, Needs::ALL)?;

        let mut scan = self.scan.stream(&block.labels);
        wanted.retain(|row| scan.accepts(&columns.entry(*row)));
        Ok(wanted)
    }

    /// Returns the rows that remain after the cheap tests.
    fn wanted_rows(
        &self,
        labels: &Labels,
        rows: &dyn Rows,
        range: Range<usize>,
    ) -> Result<Vec<usize>, Error> {
        let mut wanted = match self.required_text(Kind::of(labels)) {
            Some(text) => rows.lines()?.candidates(range, text),
            None => Vec::from_iter(range),
        };
        if wanted.is_empty() {
            return Ok(wanted);
        }

        let times = rows.times()?;
        let owned_since_ns = self.plan.start_of(labels);
        let window = self.window.start.max(owned_since_ns)..self.window.end;
        wanted.retain(|row| {
            let time_ns = times[*row];
            window.contains(&time_ns) && self.collected.has_room_for(time_ns, time_ns)
        });
        if owned_since_ns > 0 {
            let arrivals = rows.arrivals()?;
            wanted
                .retain(|row| arrivals.get(&(*row as u32)).is_none_or(|at| *at >= owned_since_ns));
        }
        if self.first_sequence > 0 {
            let sequences = rows.sequences()?;
            wanted.retain(|row| sequences[*row] >= self.first_sequence);
        }
        Ok(wanted)
    }
}

/// The rows of one stream, as the request may see them.
struct Source<'a> {
    labels: Arc<Labels>,
    rows: &'a dyn Rows,
    mask: Option<&'a LineMask>,
}

/// Says which columns of text to decode.
#[derive(Clone, Copy)]
struct Needs {
    line: bool,
    fields: bool,
    trace_id: bool,
}

impl Needs {
    const ALL: Needs = Needs { line: true, fields: true, trace_id: true };

    fn of(scan: &StreamScan<'_>) -> Needs {
        Needs {
            line: scan.needs_line(),
            fields: scan.needs_fields(),
            trace_id: scan.needs_trace_id(),
        }
    }
}

/// The columns that a query reads.
struct Columns<'a> {
    times: &'a [i64],
    weights: &'a [u32],
    lines: Option<Cow<'a, Texts>>,
    fields: Option<Cow<'a, Texts>>,
    trace_ids: Option<&'a Texts>,
}

impl Columns<'_> {
    #[inline]
    fn entry(&self, row: usize) -> Entry<'_> {
        Entry {
            time_ns: self.times[row],
            line: self.lines.as_deref().map_or("", |lines| lines.get(row)),
            fields: self.fields.as_deref().map_or("", |fields| fields.get(row)),
            trace_id: self.trace_ids.map_or("", |ids| ids.get(row)),
            weight: self.weights[row],
        }
    }
}

impl<'a> Source<'a> {
    fn has_only_fields(&self) -> bool {
        Kind::of(&self.labels).is_some_and(Kind::has_only_fields)
    }

    fn masked<'t>(&self, text: &'t str) -> Result<Cow<'t, str>, Error> {
        let application = || self.labels.get(label::APPLICATION).map_or("", String::as_str);
        match self.mask {
            Some(mask) if !text.is_empty() => mask(application(), text).map(Cow::from),
            _ => Ok(text.into()),
        }
    }

    fn line(&self, row: usize) -> Result<Cow<'a, str>, Error> {
        match self.has_only_fields() {
            true => Ok(fields_as_line(&self.masked(self.rows.fields()?.get(row))?).into()),
            false => self.masked(self.rows.lines()?.get(row)),
        }
    }

    /// Returns the values of a scan's fields, if they spare it the lines.
    fn extracted(&self, scan: &StreamScan<'_>) -> Result<Option<Vec<(NameId, &'a Texts)>>, Error> {
        let Some(fields) = scan.sufficient_fields().filter(|_| self.mask.is_none()) else {
            return Ok(None);
        };

        let values = |(id, name)| Ok(self.rows.extracted(name)?.map(|values| (id, values)));
        fields.into_iter().map(values).collect()
    }

    fn columns(&self, wanted: &[usize], needs: Needs) -> Result<Columns<'a>, Error> {
        let rows = self.rows;
        let lines = match needs.line {
            false => None,
            true if self.mask.is_none() && !self.has_only_fields() => {
                Some(Cow::Borrowed(rows.lines()?))
            }
            true => Some(Cow::Owned(computed(wanted, |row| self.line(row))?)),
        };
        let fields = match needs.fields {
            false => None,
            true if self.mask.is_none() => Some(Cow::Borrowed(rows.fields()?)),
            true => Some(Cow::Owned(computed(wanted, |row| self.masked(rows.fields()?.get(row)))?)),
        };

        let trace_ids = needs.trace_id.then(|| rows.trace_ids()).transpose()?;
        Ok(Columns { times: rows.times()?, weights: rows.weights()?, lines, fields, trace_ids })
    }

    /// Returns a row as an event, with what the query has made of it.
    fn event(&self, row: usize, position: Position, output: Output) -> Result<Event, Error> {
        let stored = self.rows.read_row(row)?;
        let is_unchanged = self.mask.is_none() && output.line.is_none();

        Ok(Event {
            labels: self.labels.clone(),
            position,
            line: output.line.map_or_else(|| self.line(row).map(Cow::into_owned), Ok)?,
            fields: self.masked(stored.fields)?.into_owned(),
            trace_id: stored.trace_id.to_owned(),
            weight: stored.weight,
            parsed: output.parsed,
            dropped: output.dropped,
            original: stored.original.filter(|_| is_unchanged).map(<[u8]>::to_vec),
        })
    }
}

/// Builds a column that has a text in the `wanted` rows, which must be in order.
fn computed<'t>(
    wanted: &[usize],
    text_of: impl Fn(usize) -> Result<Cow<'t, str>, Error>,
) -> Result<Texts, Error> {
    let mut texts = Texts::default();
    let mut length = 0;
    for row in wanted {
        (length..*row).for_each(|_| texts.push(""));
        texts.push(&text_of(*row)?);
        length = row + 1;
    }
    Ok(texts)
}
