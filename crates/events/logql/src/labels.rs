//! The labels of the event that is passing through a pipeline.
//!
//! Only what stages write is stored, in buffers that serve event after event. Everything else is
//! looked up when a stage asks for it.

use crate::entry::{DETECTED_LEVEL, TRACE_ID, has_level};
use crate::limits::{LABELS_MAX, WRITTEN_BYTES_MAX};
use crate::name::Name;
use crate::{Entry, Labels};
use memchr::memchr;
use memchr::memmem::Finder;
use std::borrow::Cow;
use std::ops::Range;

pub(crate) const ERROR: &str = "__error__";
pub(crate) const ERROR_DETAILS: &str = "__error_details__";
const EXTRACTED: &str = "_extracted";

pub(crate) fn is_error_label(name: &str) -> bool {
    name == ERROR || name == ERROR_DETAILS
}

/// The values of `__error__`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Failure {
    Json,
    Logfmt,
    LabelFilter,
    Unwrap,
    Template,
    Size,
}

impl Failure {
    pub const ALL: [Failure; 6] = [
        Failure::Json,
        Failure::Logfmt,
        Failure::LabelFilter,
        Failure::Unwrap,
        Failure::Template,
        Failure::Size,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Failure::Json => "JSONParserErr",
            Failure::Logfmt => "LogfmtParserErr",
            Failure::LabelFilter => "LabelFilterErr",
            Failure::Unwrap => "SampleExtractionErr",
            Failure::Template => "TemplateFormatErr",
            Failure::Size => "LabelSizeErr",
        }
    }
}

/// The position of a name among those that a scan reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NameId(usize);

/// The names whose values a scan reads.
#[derive(Clone, Debug, Default)]
pub(crate) struct Names(Vec<Name<'static>>);

impl Names {
    pub fn add(&mut self, text: &str) -> NameId {
        NameId(self.0.iter().position(|name| name.text == text).unwrap_or_else(|| {
            self.0.push(Name::new(text).into_owned());
            self.0.len() - 1
        }))
    }

    pub fn text(&self, id: NameId) -> &str {
        &self.0[id.0].text
    }

    /// Returns whether a name must be looked up in the fields and the line.
    pub fn need_fields(&self, stream: &Labels) -> bool {
        self.0.iter().any(|name| matches!(Source::of(name, stream), Source::Field | Source::Level))
    }

    pub fn need_trace_id(&self) -> bool {
        self.0.iter().any(|name| name.text == TRACE_ID)
    }
}

/// The place of a label that no stage has written.
#[derive(Clone, Copy)]
enum Source<'a> {
    Nowhere,
    /// A stream's label, or a field whose value the caller has supplied.
    Known(&'a str),
    TraceId,
    Level,
    Field,
}

impl<'a> Source<'a> {
    fn of(name: &Name, stream: &'a Labels) -> Source<'a> {
        match (&*name.text, stream.get(&*name.text)) {
            (ERROR | ERROR_DETAILS, _) => Source::Nowhere,
            (_, Some(value)) => Source::Known(value),
            (TRACE_ID, None) => Source::TraceId,
            (DETECTED_LEVEL, None) => Source::Level,
            _ => Source::Field,
        }
    }
}

/// A label that a stage wrote, as ranges of [`EventLabels::text`].
struct Slot {
    name: Range<usize>,
    value: Range<usize>,
    /// A removed label keeps its slot, because no parser may write its name again.
    is_removed: bool,
}

pub(crate) struct EventLabels<'a> {
    names: &'a Names,
    sources: Vec<Source<'a>>,
    pub stream: &'a Labels,
    /// False if the result depends on `names` alone, so that parsers may skip other keys.
    extracts_all: bool,
    text: String,
    slots: Vec<Slot>,
    /// The names that `drop` or a renaming has removed.
    pub dropped: Vec<&'a str>,
    /// Whether a `keep` has removed all names but `kept`.
    pub is_restricted: bool,
    kept: Vec<&'a str>,
}

impl<'a> EventLabels<'a> {
    pub fn new(names: &'a Names, stream: &'a Labels) -> EventLabels<'a> {
        EventLabels {
            names,
            sources: names.0.iter().map(|name| Source::of(name, stream)).collect(),
            stream,
            extracts_all: false,
            text: String::new(),
            slots: Vec::new(),
            dropped: Vec::new(),
            is_restricted: false,
            kept: Vec::new(),
        }
    }

    /// Starts on the next event.
    #[inline]
    pub fn reset(&mut self, extracts_all: bool) {
        self.extracts_all = extracts_all;
        self.text.clear();
        self.slots.clear();
        self.dropped.clear();
        self.is_restricted = false;
    }

    pub fn name(&self, id: NameId) -> &'a str {
        self.names.text(id)
    }

    /// Returns the names that are looked up in the event, unless a lookup also depends on the stream.
    pub fn event_fields(&self) -> Option<Vec<(NameId, &'a str)>> {
        let mut fields = Vec::new();
        for (index, name) in self.names.0.iter().enumerate() {
            match Source::of(name, self.stream) {
                Source::Level if has_level(self.stream) => return None,
                Source::Level | Source::Field => fields.push((NameId(index), &*name.text)),
                _ => {}
            }
        }
        Some(fields)
    }

    #[inline]
    pub fn supply(&mut self, id: NameId, value: &'a str) {
        self.sources[id.0] = Source::Known(value);
    }

    /// Returns a label's value, which is empty if the label is absent.
    #[inline]
    pub fn get<'x>(&'x self, id: NameId, entry: &Entry<'x>) -> Cow<'x, str> {
        let name = &self.names.0[id.0];
        if let Some(value) = self.written_value(&name.text) {
            return Cow::Borrowed(value);
        }
        if !self.is_visible(&name.text) {
            return Cow::Borrowed("");
        }

        match self.sources[id.0] {
            Source::Nowhere => Cow::Borrowed(""),
            Source::Known(value) => Cow::Borrowed(value),
            Source::TraceId => Cow::Borrowed(entry.trace_id),
            Source::Field => entry.field(name).unwrap_or_default(),
            Source::Level => {
                entry.field(name).or_else(|| entry.level(self.stream)).unwrap_or_default()
            }
        }
    }

    /// Returns false if the label cannot have this value. That is faster than reading it.
    #[inline]
    pub fn may_equal(&self, id: NameId, entry: &Entry, value: &Finder) -> bool {
        // An escape can hide the value from the search.
        let may_be_in = |text: &str| {
            let bytes = text.as_bytes();
            !bytes.is_empty() && (value.find(bytes).is_some() || memchr(b'\\', bytes).is_some())
        };

        !matches!(self.sources[id.0], Source::Field)
            || may_be_in(entry.fields)
            || may_be_in(entry.line)
            || self.written_value(self.name(id)).is_some()
    }

    /// Returns whether a stream label or a field of this name is still there.
    #[inline]
    pub fn is_visible(&self, name: &str) -> bool {
        !self.dropped.contains(&name) && (!self.is_restricted || self.kept.contains(&name))
    }

    #[inline]
    fn position(&self, name: &str) -> Option<usize> {
        let text = self.text.as_bytes();
        self.slots.iter().position(|slot| text[slot.name.clone()] == *name.as_bytes())
    }

    #[inline]
    pub fn written_value(&self, name: &str) -> Option<&str> {
        let slot = &self.slots[self.position(name)?];
        (!slot.is_removed).then(|| &self.text[slot.value.clone()])
    }

    /// Returns the labels that stages wrote.
    pub fn written(&self) -> impl Iterator<Item = (&str, &str)> {
        let present = self.slots.iter().filter(|slot| !slot.is_removed);
        present.map(|slot| (&self.text[slot.name.clone()], &self.text[slot.value.clone()]))
    }

    fn store(&mut self, text: &str) -> Range<usize> {
        let start = self.text.len();
        self.text.push_str(text);
        start..self.text.len()
    }

    /// Returns whether a value fits, and sets the error if not.
    fn admit(&mut self, value: &str) -> bool {
        let fits = self.text.len() + value.len() <= WRITTEN_BYTES_MAX;
        if !fits {
            self.fail(Failure::Size, "the event's labels are too large");
        }
        fits
    }

    /// Writes a label, over any earlier value.
    pub fn set(&mut self, name: &str, value: &str) {
        if self.admit(value) {
            self.overwrite(name, value);
        }
    }

    fn overwrite(&mut self, name: &str, value: &str) {
        let slot = Slot { name: self.store(name), value: self.store(value), is_removed: false };
        match self.position(name) {
            Some(index) => self.slots[index] = slot,
            None => self.slots.push(slot),
        }
    }

    /// Returns whether a key that a parser found could change the result.
    #[inline]
    pub fn wants(&self, key: &str) -> bool {
        let is_for = |name: &Name| matches!(name.text.strip_prefix(key), Some("" | EXTRACTED));
        self.extracts_all || self.names.0.iter().any(is_for)
    }

    /// Writes a label that a parser found, unless its name is taken. The name of a stream label
    /// gets a suffix.
    pub fn extract(&mut self, key: &str, value: &str) {
        if !self.wants(key) || is_error_label(key) || self.slots.len() >= LABELS_MAX {
            return;
        }

        let mut name = self.store(key);
        if self.stream.contains_key(key) {
            name.end = self.store(EXTRACTED).end;
        }
        if self.position(&self.text[name.clone()]).is_none() && self.admit(value) {
            let value = self.store(value);
            self.slots.push(Slot { name, value, is_removed: false });
        }
    }

    /// Writes a label that a parser's parameters name, which replaces an earlier stage's value.
    pub fn extract_listed(&mut self, name: &str, value: &str) {
        if self.stream.contains_key(name) {
            self.extract(name, value)
        } else {
            self.set(name, value)
        }
    }

    /// Returns a mark for [`EventLabels::undo_extraction`].
    pub fn mark(&self) -> usize {
        self.slots.len()
    }

    pub fn undo_extraction(&mut self, mark: usize) {
        self.slots.truncate(mark);
    }

    /// Sets `__error__`, unless an earlier stage has.
    pub fn fail(&mut self, failure: Failure, details: &str) {
        if self.written_value(ERROR).is_none() {
            self.overwrite(ERROR, failure.name());
            self.overwrite(ERROR_DETAILS, details);
        }
    }

    pub fn remove(&mut self, name: &'a str) {
        if let Some(index) = self.position(name) {
            self.slots[index].is_removed = true;
        }

        match name {
            ERROR => self.remove(ERROR_DETAILS),
            ERROR_DETAILS => {}
            _ => self.dropped.push(name),
        }
    }

    /// Removes all labels but these and the error.
    pub fn keep(&mut self, names: &[&'a str]) {
        for slot in &mut self.slots {
            let name = &self.text[slot.name.clone()];
            slot.is_removed |= !names.contains(&name) && !is_error_label(name);
        }

        if self.is_restricted {
            self.kept.retain(|name| names.contains(name));
        } else {
            self.kept.clear();
            self.kept.extend(names);
            self.is_restricted = true;
        }
    }
}
