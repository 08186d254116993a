//! The way in for all events.

use crate::errors::{Found, FoundError};
use crate::{Events, lock};
use std::borrow::Cow;
use std::time::Duration;
use synod_events::{Block, Dropped, Error, Kind, Labels, Row, label, millis};
use synod_jobs_secrets::KnownSecrets;
use synod_masking::{Secrets, mask_known};

/// The notices of lost errors that wait for the store to recover.
const NOTICES_MAX: usize = 10_000;

impl Events {
    /// Stores events. The caller has checked that the sender may speak for their applications.
    pub async fn ingest(&self, blocks: Vec<Block>) -> Result<(), Error> {
        self.run_blocking(|events| events.ingest_blocking(blocks)).await
    }

    /// Like [`Events::ingest`], but blocks.
    pub fn ingest_blocking(&self, blocks: Vec<Block>) -> Result<(), Error> {
        self.ingest_with_errors(blocks).map(drop)
    }

    /// Like [`Events::ingest_blocking`], but returns the errors that it has found in the lines.
    pub fn ingest_with_errors(&self, blocks: Vec<Block>) -> Result<Vec<FoundError>, Error> {
        let secrets = self.0.cluster.secrets().map_err(Error::Unavailable)?;
        let repeated = self.append(blocks.iter().map(|block| masked(block, &secrets)).collect())?;

        // An error's ID comes from the text as it was written, as in the series and the incidents.
        let mut errors = Vec::new();
        for (block, repeated) in blocks.iter().zip(repeated) {
            if Kind::of(&block.labels) == Some(Kind::Log) {
                errors.extend(self.0.errors.read(block, repeated));
            }
        }
        self.append_errors(&errors, &secrets);
        Ok(errors.into_iter().flat_map(Found::into_errors).collect())
    }

    fn append(&self, blocks: Vec<Block>) -> Result<Vec<usize>, Error> {
        let counts =
            Vec::from_iter(blocks.iter().map(|block| (Kind::of(&block.labels), block.len())));
        let appended = self.0.store.append(blocks, synod_clock::now_ms());
        let repeated = appended.inspect_err(|_| self.0.metrics.refused.inc())?;

        for ((kind, count), repeated) in counts.into_iter().zip(&repeated) {
            self.0.metrics.count_stored(kind, count - repeated);
        }
        Ok(repeated)
    }

    fn append_errors(&self, errors: &[Found], secrets: &KnownSecrets) {
        let blocks = Vec::from_iter(errors.iter().map(|found| found.to_block(secrets)));
        let notices = Vec::from_iter(blocks.iter().filter_map(notice_of_loss));

        // Their lines are stored, so the sender must not send them again.
        if !blocks.is_empty()
            && let Err(error) = self.append(blocks)
        {
            tracing::warn!(%error, "cannot store the errors that were found in log lines");
            self.keep_notices(notices);
        }
    }

    fn keep_notices(&self, notices: Vec<Block>) {
        let mut waiting = lock(&self.0.unstored_notices);
        waiting.extend(notices);
        waiting.truncate(NOTICES_MAX);
    }

    /// Stores the notices of the errors that the store has refused. Blocks.
    pub(crate) fn store_notices(&self) {
        let notices = std::mem::take(&mut *lock(&self.0.unstored_notices));
        if !notices.is_empty() && self.append(notices.clone()).is_err() {
            self.keep_notices(notices);
        }
    }

    /// Stores the errors whose streams have been silent for `pause`. Blocks.
    pub(crate) fn close_errors(&self, pause: Duration) -> Result<(), Error> {
        if self.0.errors.has_paused(pause) {
            let secrets = self.0.cluster.secrets().map_err(Error::Unavailable)?;
            self.append_errors(&self.0.errors.close(pause), &secrets);
        }
        Ok(())
    }
}

fn notice_of_loss(errors: &Block) -> Option<Block> {
    let (from_ns, until_ns) = errors.time_bounds()?;
    let dropped = Dropped {
        missing: Kind::Error,
        from_ms: millis(from_ns),
        until_ms: millis(until_ns),
        amount: errors.len() as u64,
    };
    Some(dropped.to_block(errors.labels.clone(), "", 0))
}

/// Reads the labels that a machine has put into the query of a container's request.
pub fn container_labels(query: &str) -> Result<Labels, Error> {
    let labels: Labels = form_urlencoded::parse(query.as_bytes()).into_owned().collect();

    let required = [label::APPLICATION, label::SERVICE, label::INSTANCE, label::NODE];
    match required.into_iter().find(|name| !labels.contains_key(*name)) {
        Some(name) => Err(Error::Invalid(format!("the container's label {name} is missing"))),
        None => Ok(labels),
    }
}

/// Returns the secrets of a stream's application. With any other's, a team could test its guesses.
pub(crate) fn secrets_of<'a>(block: &Block, known: &'a KnownSecrets) -> Option<&'a Secrets> {
    known.readable(block.labels.get(label::APPLICATION)?)
}

pub(crate) fn masked(block: &Block, known: &KnownSecrets) -> Block {
    let is_mentioned = |secrets: &&Secrets| secrets.values().any(|secret| block.mentions(secret));
    let Some(secrets) = secrets_of(block, known).filter(is_mentioned) else { return block.clone() };

    let mut masked = block.emptied();
    for row in block.rows() {
        let line = mask_known(row.line, secrets);
        let fields = mask_known(row.fields, secrets);
        let trace_id = mask_known(row.trace_id, secrets);

        let original = row.original.filter(|_| matches!(line, Cow::Borrowed(_)));
        masked.push(Row { line: &line, fields: &fields, trace_id: &trace_id, original, ..row });
    }
    masked
}
