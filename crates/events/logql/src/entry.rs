//! An event, and the fields that it has without any parser.

use crate::limits::{LABELS_MAX, NAME_BYTES_MAX};
use crate::name::{Name, label_name};
use crate::text::Text;
use crate::{Labels, json, logfmt};
use std::borrow::Cow;
use std::sync::LazyLock;

pub(crate) const TRACE_ID: &str = "trace_id";
pub(crate) const DETECTED_LEVEL: &str = "detected_level";

/// The fields that `detected_level` falls back to, in order.
static LEVELS: LazyLock<[Name<'static>; 3]> =
    LazyLock::new(|| ["level", "severity", "lvl"].map(Name::new));

/// One event, borrowed from the store's buffers.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    pub time_ns: i64,
    pub line: &'a str,
    /// The stored fields (Loki's structured metadata) as a JSON object, or "".
    pub fields: &'a str,
    /// The label `trace_id`, or "". Queries take that label from here alone, so that an index of
    /// it is complete. [`field_of`] also looks in the fields and the line, to fill this in.
    pub trace_id: &'a str,
    /// The number of events that this one stands for.
    pub weight: u32,
}

impl<'a> Entry<'a> {
    /// Looks in the stored fields, and then in the line.
    #[inline]
    pub(crate) fn field(&self, name: &Name) -> Option<Cow<'a, str>> {
        if !self.fields.is_empty()
            && let Some(text) = json::find(self.fields, name)
        {
            return Some(text.decode());
        }

        let find = if json::is_object(self.line) { json::find } else { logfmt::find };
        find(self.line, name).map(Text::decode)
    }

    /// Visits the stored fields, and then those of the line. `scratch` is a buffer for names.
    fn visit(
        &self,
        scratch: &mut String,
        visit: &mut impl FnMut(&str, Text<'a>),
    ) -> Result<(), json::Malformed> {
        let stored = match self.fields {
            "" => Ok(()),
            fields => json::flatten(fields, scratch, visit),
        };

        if json::is_object(self.line) {
            return stored.and(json::flatten(self.line, scratch, visit));
        }
        logfmt::fields(self.line).for_each(|(key, value)| visit(&label_name(key), value));
        stored
    }

    /// Derives `detected_level` from the usual names of a level.
    pub(crate) fn level(&self, stream: &'a Labels) -> Option<Cow<'a, str>> {
        let level = LEVELS.iter().find_map(|name| match stream.get(&*name.text) {
            Some(value) => Some(Cow::Borrowed(value.as_str())),
            None => self.field(name),
        })?;

        if level.bytes().all(|byte| byte.is_ascii() && !byte.is_ascii_uppercase()) {
            return Some(level);
        }

        // Many loggers write these in capitals, and a query asks for each line's.
        let usual = ["info", "debug", "warn", "error", "warning", "trace", "fatal", "critical"];
        match usual.into_iter().find(|name| name.eq_ignore_ascii_case(&level)) {
            Some(name) => Some(Cow::Borrowed(name)),
            None => Some(Cow::Owned(level.to_lowercase())),
        }
    }
}

/// Returns whether a stream's labels take part in `detected_level`.
pub(crate) fn has_level(stream: &Labels) -> bool {
    LEVELS.iter().any(|name| stream.contains_key(&*name.text))
}

static NO_LABELS: Labels = Labels::new();

/// Returns an event's trace ID, stored fields and automatic fields, under their label names.
pub fn fields_of(entry: &Entry) -> Labels {
    let mut fields = Labels::new();
    let mut add = |name: &str, value: Text| {
        if fields.len() < LABELS_MAX && name.len() <= NAME_BYTES_MAX && !fields.contains_key(name) {
            fields.insert(name.to_owned(), value.decode().into_owned());
        }
    };

    if !entry.trace_id.is_empty() {
        add(TRACE_ID, Text::plain(entry.trace_id));
    }

    // The members before a fault count, as they do in a query.
    let _ = entry.visit(&mut String::new(), &mut add);

    if let Some(level) = entry.level(&NO_LABELS) {
        add(DETECTED_LEVEL, Text::plain(&level));
    }
    fields
}

/// Returns one of [`fields_of`]. To ask many events for the same name, use a [`Field`].
pub fn field_of<'a>(entry: &Entry<'a>, name: &str) -> Option<Cow<'a, str>> {
    look_up(entry, &Name::new(name))
}

/// A field's name, prepared for many lookups.
#[derive(Clone, Debug)]
pub struct Field(Name<'static>);

impl Field {
    pub fn new(name: &str) -> Field {
        Field(Name::new(name).into_owned())
    }

    /// Returns the same as [`field_of`].
    pub fn of<'a>(&self, entry: &Entry<'a>) -> Option<Cow<'a, str>> {
        look_up(entry, &self.0)
    }
}

/// Looks up several fields in one pass over each event.
pub struct FieldSet {
    fields: Vec<Field>,
    scratch: String,
}

impl FieldSet {
    pub fn new(fields: Vec<Field>) -> FieldSet {
        FieldSet { fields, scratch: String::new() }
    }

    /// Sets `values` to what [`Field::of`] returns for each field.
    pub fn read<'a>(&mut self, entry: &Entry<'a>, values: &mut Vec<Option<Cow<'a, str>>>) {
        let FieldSet { fields, scratch } = self;
        values.clear();
        values.resize(fields.len(), None);

        let visited = entry.visit(scratch, &mut |name, text| {
            if let Some(index) = fields.iter().position(|field| field.0.text == name) {
                values[index].get_or_insert_with(|| text.decode());
            }
        });

        // A lookup can also find a field beyond a fault, and derives these two.
        for (field, value) in fields.iter().zip(values) {
            if visited.is_err() || matches!(&*field.0.text, TRACE_ID | DETECTED_LEVEL) {
                *value = field.of(entry);
            }
        }
    }
}

fn look_up<'a>(entry: &Entry<'a>, name: &Name) -> Option<Cow<'a, str>> {
    match &*name.text {
        TRACE_ID if !entry.trace_id.is_empty() => Some(Cow::Borrowed(entry.trace_id)),
        DETECTED_LEVEL => entry.field(name).or_else(|| entry.level(&NO_LABELS)),
        _ => entry.field(name),
    }
}
