//! Finds the errors in streams of log lines, whose stack traces may span several batches.

use crate::ingest::{masked, secrets_of};
use crate::lock;
use crate::record_errors::{RECORD_STREAM, error_of};
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use synod_events::{Block, Kind, Row, stream_id};
use synod_jobs_logs::{ErrorFields, ErrorParser, LoggedError, template_of};
use synod_jobs_secrets::KnownSecrets;

/// The maximum number of streams that may be within an error. A further one ends with each batch.
const STREAMS_MAX: usize = 10_000;

/// Where an entry of a log begins.
#[derive(Clone, Default)]
struct Start {
    time_ns: i64,
    position: u64,
    trace_id: String,
    weight: u32,
}

/// An error in the lines of a service.
pub struct FoundError {
    pub service: String,
    pub error: LoggedError,
    /// The number of errors that it stands for.
    pub weight: u32,
}

/// The errors that were found in one stream.
pub(crate) struct Found {
    stream: Block,
    /// Each with the position of its last line.
    errors: Vec<(Start, u64, LoggedError)>,
}

impl Found {
    /// Makes events that have the times and the positions of their first lines.
    pub fn to_block(&self, known: &KnownSecrets) -> Block {
        let secrets = Vec::from_iter(secrets_of(&self.stream, known));
        let mut block = self.stream.clone();

        for (start, last, error) in &self.errors {
            // The message was shortened, and may end within a secret.
            let message = synod_masking::mask(&error.message, &secrets);
            let template = template_of(&message);
            let fields = ErrorFields {
                id: error.id(),
                message,
                template,
                location: error.location.clone(),
                last: *last,
            };

            block.push(Row {
                time_ns: start.time_ns,
                position: start.position,
                line: error.text.strip_suffix('\n').unwrap_or(&error.text),
                fields: &serde_json::to_string(&fields).expect("it has only plain fields"),
                trace_id: &start.trace_id,
                weight: start.weight,
                ..Row::default()
            });
        }
        masked(&block, known)
    }

    pub fn into_errors(mut self) -> impl Iterator<Item = FoundError> {
        let service = self.stream.labels.remove(synod_events::label::SERVICE).unwrap_or_default();
        self.errors.into_iter().map(move |(Start { weight, .. }, _, error)| FoundError {
            service: service.clone(),
            error,
            weight,
        })
    }
}

pub(crate) struct ErrorFinder {
    parser: ErrorParser,
    /// An empty block for its errors.
    stream: Block,
    start: Start,
    last_position: u64,
    errors: Vec<(Start, u64, LoggedError)>,
}

impl ErrorFinder {
    pub fn new(lines: &Block) -> ErrorFinder {
        let mut stream = Block::new(Kind::Error, lines.labels.clone());
        if !lines.source.is_empty() {
            stream.source = format!("{}/errors", lines.source);
        }

        let parser = ErrorParser::default();
        ErrorFinder {
            parser,
            stream,
            start: Start { weight: 1, ..Start::default() },
            last_position: 0,
            errors: Vec::new(),
        }
    }

    pub fn push(&mut self, row: Row<'_>) {
        let original = row.original.map(String::from_utf8_lossy);
        let text = original.as_deref().unwrap_or(row.line);

        // A pushed record may have a whole stack trace.
        for line in text.split('\n') {
            let parsed = self.parser.push(line);
            self.end(parsed.ended);

            if !parsed.is_continuation {
                self.start.time_ns = row.time_ns;
                self.start.position = row.position;
                self.start.weight = row.weight;
                row.trace_id.clone_into(&mut self.start.trace_id);
            }
            self.last_position = row.position;
        }
    }

    fn push_record(&mut self, row: Row<'_>) {
        let Some(error) = error_of(row) else { return };

        let Row { time_ns, position, weight, .. } = row;
        let start = Start { time_ns, position, trace_id: row.trace_id.into(), weight };
        self.errors.push((start, row.position, error));
    }

    fn end(&mut self, error: Option<LoggedError>) {
        self.errors.extend(error.map(|error| (self.start.clone(), self.last_position, error)));
    }

    /// Returns the errors that have ended.
    fn take(&mut self) -> Option<Found> {
        let errors = std::mem::take(&mut self.errors);
        (!errors.is_empty()).then(|| Found { stream: self.stream.clone(), errors })
    }

    /// Ends the stream.
    pub fn finish(mut self) -> Option<Found> {
        let open = self.parser.finish();
        self.end(open);
        self.take()
    }
}

/// The streams that have had lines lately, by their IDs, with the time of their last batch.
#[derive(Default)]
pub(crate) struct ErrorFinders(Mutex<HashMap<u64, (ErrorFinder, Instant)>>);

impl ErrorFinders {
    /// Reads a block from a row on, and returns the errors that have ended.
    pub fn read(&self, block: &Block, from: usize) -> Option<Found> {
        if block.labels.get(synod_events::label::STREAM).is_some_and(|name| name == RECORD_STREAM) {
            let mut finder = ErrorFinder::new(block);
            block.rows().skip(from).for_each(|row| finder.push_record(row));
            return finder.finish();
        }

        let id = stream_id(&block.labels);
        let known = lock(&self.0).remove(&id).filter(|(finder, _)| is_same_stream(finder, block));
        let mut finder = known.map_or_else(|| ErrorFinder::new(block), |(finder, _)| finder);

        block.rows().skip(from).for_each(|row| finder.push(row));

        // Two pushes to one stream may have run at once.
        let mut finders = lock(&self.0);
        if finders.len() >= STREAMS_MAX || finders.contains_key(&id) {
            return finder.finish();
        }
        let found = finder.take();
        finders.insert(id, (finder, Instant::now()));
        found
    }

    pub fn has_paused(&self, pause: Duration) -> bool {
        lock(&self.0).values().any(|(_, seen)| seen.elapsed() >= pause)
    }

    /// Ends the streams that have been silent for `pause`.
    pub fn close(&self, pause: Duration) -> Vec<Found> {
        let mut finders = lock(&self.0);
        let paused = finders.extract_if(|_, (_, seen)| seen.elapsed() >= pause);
        paused.filter_map(|(_, (finder, _))| finder.finish()).collect()
    }
}

/// A sender chooses its labels, so it could give its stream the ID of another application's.
fn is_same_stream(finder: &ErrorFinder, block: &Block) -> bool {
    let application = synod_events::label::APPLICATION;
    finder.stream.labels.get(application) == block.labels.get(application)
}
