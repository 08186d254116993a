//! A scan is a leaf of a query: the streams to read, and what to do with each of their events.

use crate::entry::TRACE_ID;
use crate::labels::{ERROR, ERROR_DETAILS, EventLabels, NameId, Names};
use crate::metric::{Aggregation, Function, KeyBuffer, Partial, Steps};
use crate::pipeline::{Run, Stage};
use crate::{Entry, Error, Labels, Matcher, fields_of};
use std::ops::Range;

/// A selector with its pipeline, and in a metric query its range aggregation.
#[derive(Clone, Debug)]
pub struct Scan {
    pub(crate) matchers: Vec<Matcher>,
    pub(crate) stages: Vec<Stage>,
    pub(crate) names: Names,
    pub(crate) aggregation: Option<Aggregation>,
}

/// The changes that a pipeline made to an event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Output {
    /// The new line, if a stage changed it.
    pub line: Option<String>,
    /// The labels from parsers and `label_format`, and any error. They hide others of their name.
    pub parsed: Labels,
    /// The stream labels and fields that were removed. It may name some that the event lacks.
    pub dropped: Vec<String>,
}

impl Scan {
    pub fn matchers(&self) -> &[Matcher] {
        &self.matchers
    }

    pub fn matches(&self, stream: &Labels) -> bool {
        let value = |name| stream.get(name).map_or("", String::as_str);
        self.matchers.iter().all(|matcher| matcher.matches(value(&matcher.name)))
    }

    /// Returns the event times that a metric scan needs. A log scan needs `start_ns..end_ns`.
    pub fn window(&self, steps: Steps) -> Range<i64> {
        match &self.aggregation {
            Some(aggregation) => aggregation.grid(steps).window(),
            None => steps.start_ns..steps.end_ns,
        }
    }

    /// Returns whether evaluation reads [`Entry::line`]. Showing a selected line does not count.
    pub fn needs_line(&self) -> bool {
        self.needs_line_of(&Labels::new())
    }

    /// Returns whether evaluation reads [`Entry::fields`].
    pub fn needs_fields(&self) -> bool {
        self.needs_fields_of(&Labels::new())
    }

    fn needs_line_of(&self, stream: &Labels) -> bool {
        self.needs_whole_line() || self.names.need_fields(stream)
    }

    fn needs_fields_of(&self, stream: &Labels) -> bool {
        self.needs_all_fields() || self.names.need_fields(stream)
    }

    fn needs_whole_line(&self) -> bool {
        let by_result = match &self.aggregation {
            Some(aggregation) => aggregation.function.counts_bytes(),
            None => self.has_keep(),
        };
        by_result || self.stages.iter().any(Stage::reads_line)
    }

    fn needs_all_fields(&self) -> bool {
        match &self.aggregation {
            Some(aggregation) => aggregation.identity.has_all_labels(),
            None => self.has_keep(),
        }
    }

    /// After `keep`, the output lists every other field as dropped.
    fn has_keep(&self) -> bool {
        self.stages.iter().any(|stage| matches!(stage, Stage::Keep(_)))
    }

    /// Returns the value, never empty, that a stored label has in every selected event.
    ///
    /// That is known for a label of the selector, and for `trace_id`. A stream label of that name
    /// hides [`Entry::trace_id`]. Any other label may come from the line.
    pub fn required_value(&self, label: &str) -> Option<&str> {
        let selected = self.matchers.iter().filter(|matcher| matcher.name == label);
        let stages = self.stages.iter().take_while(|stage| !stage.can_write(label));
        let filtered = stages.filter_map(|stage| match stage {
            Stage::LabelFilter(filter) if label == TRACE_ID => filter.required_value(label),
            _ => None,
        });

        selected.filter_map(Matcher::equal_to).chain(filtered).find(|value| !value.is_empty())
    }

    /// Returns a text, never empty, that every selected event's original line contains.
    pub fn required_text(&self) -> Option<&str> {
        let stages = self.stages.iter().take_while(|stage| !stage.changes_line());
        let texts = stages.filter_map(|stage| match stage {
            Stage::LineFilter(filter) => filter.required_text(),
            _ => None,
        });

        texts.filter(|text| !text.is_empty()).max_by_key(|text| text.len())
    }

    /// Prepares the scan for the events of one stream.
    pub fn stream<'a>(&'a self, stream: &'a Labels) -> StreamScan<'a> {
        let filters = self.stages.iter().rposition(Stage::can_reject).map_or(0, |last| last + 1);
        StreamScan {
            scan: self,
            filters: &self.stages[..filters],
            run: Run::new(EventLabels::new(&self.names, stream)),
            key: KeyBuffer::default(),
        }
    }
}

/// A [`Scan`] of one stream.
pub struct StreamScan<'a> {
    scan: &'a Scan,
    /// The stages up to the last one that can reject an event.
    filters: &'a [Stage],
    run: Run<'a>,
    key: KeyBuffer,
}

impl<'a> StreamScan<'a> {
    /// Returns the fields whose values are all that evaluation reads of [`Entry::line`] and
    /// [`Entry::fields`]. A caller that [supplies](Self::supply) them can leave those two empty.
    pub fn sufficient_fields(&self) -> Option<Vec<(NameId, &'a str)>> {
        let needs_more = self.scan.needs_whole_line() || self.scan.needs_all_fields();
        self.run.labels.event_fields().filter(|_| !needs_more)
    }

    /// Sets a field's value for the next events, as [`Field::of`](crate::Field::of) would return it.
    #[inline]
    pub fn supply(&mut self, field: NameId, value: &'a str) {
        self.run.labels.supply(field, value);
    }

    /// Like [`Scan::needs_line`], but knows which names the stream's labels answer.
    pub fn needs_line(&self) -> bool {
        self.scan.needs_line_of(self.run.labels.stream)
    }

    /// Like [`Scan::needs_fields`], but knows which names the stream's labels answer.
    pub fn needs_fields(&self) -> bool {
        self.scan.needs_fields_of(self.run.labels.stream)
    }

    /// Returns whether evaluation reads [`Entry::trace_id`].
    pub fn needs_trace_id(&self) -> bool {
        let is_identity =
            self.scan.aggregation.as_ref().is_some_and(|it| it.identity.has_all_labels());
        is_identity || self.scan.names.need_trace_id()
    }

    /// Returns whether an event passes the filters.
    pub fn accepts(&mut self, entry: &Entry) -> bool {
        self.run.passes(self.filters, entry, false)
    }

    /// Runs the whole pipeline. Returns `None` if a filter rejects the event.
    pub fn apply(&mut self, entry: &Entry) -> Option<Output> {
        if !self.run.passes(&self.scan.stages, entry, true) {
            return None;
        }

        let labels = &self.run.labels;
        let mut dropped: Vec<String> = labels.dropped.iter().map(|&name| name.into()).collect();
        if labels.is_restricted {
            let names = labels.stream.keys().cloned().chain(fields_of(entry).into_keys());
            dropped.extend(names.filter(|name| !labels.is_visible(name)));
        }
        dropped.sort_unstable();
        dropped.dedup();

        Some(Output {
            line: self.run.new_line().filter(|&line| line != entry.line).map(str::to_owned),
            parsed: labels.written().map(|(name, value)| (name.into(), value.into())).collect(),
            dropped,
        })
    }

    /// Adds an event to a partial of this scan, unless it is rejected or outside every step.
    ///
    /// Fails if the partial outgrows its limits, or if the event carries `__error__` and no filter
    /// asks for that.
    pub fn accumulate(&mut self, entry: &Entry, into: &mut Partial) -> Result<(), Error> {
        let Some(aggregation) = &self.scan.aggregation else {
            return Err(Error::evaluation("a log query has no series"));
        };

        let Some(bucket) = into.bucket(entry.time_ns) else { return Ok(()) };
        let extracts_all = aggregation.identity.has_all_labels();
        if entry.weight == 0 || !self.run.passes(&self.scan.stages, entry, extracts_all) {
            return Ok(());
        }

        let labels = &self.run.labels;
        if let Some(kind) = labels.written_value(ERROR).filter(|_| !aggregation.counts_errors) {
            let details = labels.written_value(ERROR_DETAILS).unwrap_or_default();
            return Err(Error::Pipeline { kind: kind.to_owned(), details: details.to_owned() });
        }

        let value = match aggregation.function {
            Function::Bytes | Function::BytesRate => {
                self.run.new_line().unwrap_or(entry.line).len() as f64
            }
            Function::Count | Function::CountRate | Function::Absent => 1.0,
            _ => self.run.value,
        };
        into.add(self.key.build(&aggregation.identity, labels, entry), bucket, entry, value)
    }
}
