//! Reads an erasure-coded blob from its intact shards.

use crate::blob_id::BlobId;
use crate::hub::Hub;
use crate::image::{Encoder, FRAME_DATA, Label, head};
use crate::keyspace::Blob;
use crate::serve::Pace;
use crate::source::{Source, Stop};
use crate::store::beside;
use crate::stripes::{Stripe, frame_length, part_size, restore};
use std::collections::{BTreeMap, VecDeque};
use synod_blob::Redundancy;

/// A sequential reader of a blob's stripes. It switches to another shard if one fails midway.
pub struct Parts<'a> {
    hub: &'a Hub,
    blob: BlobId,
    record: &'a Blob,
    of: Redundancy,
    next: u64,
    to: u64,
    open: BTreeMap<usize, Source>,
    /// Untried shards, best first.
    spare: VecDeque<usize>,
    why: Vec<String>,
}

impl<'a> Parts<'a> {
    /// Creates a reader of stripes `next..to`. `without` excludes a shard that is being rebuilt.
    pub fn new(
        hub: &'a Hub,
        blob: BlobId,
        record: &'a Blob,
        (next, to): (u64, u64),
        without: Option<usize>,
    ) -> Parts<'a> {
        let of = Redundancy { data: record.data, parity: record.nodes.len() - record.data };
        let places = hub.peers.places(&record.nodes);
        let mut spare: Vec<usize> =
            (0..record.nodes.len()).filter(|part| Some(*part) != without).collect();
        // Prefer data shards, which need no decoding.
        spare.sort_by_key(|part| (!places[*part].answers, *part >= of.data, *part));
        let (open, why) = (BTreeMap::new(), Vec::new());
        Parts { hub, blob, record, of, next, to, open, spare: spare.into(), why }
    }

    /// Returns the next stripe's data frames, and its parity frames if `all` is set.
    pub async fn next(&mut self, all: bool) -> Result<Stripe, Stop> {
        let mut stripe: Stripe = vec![None; self.of.parts()];
        let (size, data, number) = (self.record.size, self.of.data, self.next);
        let length = move |part: usize| frame_length(size, data, part, number);
        // In the last stripe, some shards have no frame to read.
        let empty = (0..self.of.data).filter(|part| length(*part) == 0).count();
        while stripe.iter().flatten().count() + empty < self.of.data {
            let missing =
                self.open.keys().copied().find(|part| stripe[*part].is_none() && length(*part) > 0);
            let part = match missing {
                Some(part) => part,
                None => {
                    self.open_another().await?;
                    continue;
                }
            };
            let Some(source) = self.open.get_mut(&part) else { continue };
            match source.next(self.hub).await {
                Ok(frame) => stripe[part] = Some(frame),
                Err(Stop::Unwanted) => return Err(Stop::Unwanted),
                Err(Stop::Missing(why) | Stop::Failed(why)) => {
                    self.open.remove(&part);
                    self.is_bad(part, why);
                }
            }
        }
        let stripe = restore(self.of, size, self.next, stripe, all).map_err(Stop::Failed)?;
        self.next += 1;
        Ok(stripe)
    }

    async fn open_another(&mut self) -> Result<(), Stop> {
        let Some(part) = self.spare.pop_front() else {
            let (needed, all, why) = (self.of.data, self.of.parts(), self.why.join("; "));
            let text =
                format!("{needed} of {all} parts are needed, and too few can be read: {why}.");
            return Err(Stop::Failed(text));
        };
        let size = part_size(self.record.size, self.of.data, part);
        let range = (self.next, self.to);
        let file = (self.blob, Some(part));
        match Source::open(self.hub, &self.record.nodes[part], file, size, range).await {
            Ok(source) => drop(self.open.insert(part, source)),
            Err(Stop::Unwanted) => return Err(Stop::Unwanted),
            Err(Stop::Missing(why) | Stop::Failed(why)) => self.is_bad(part, why),
        }
        Ok(())
    }

    fn is_bad(&mut self, part: usize, why: String) {
        let node = &self.record.nodes[part];
        tracing::warn!(blob = %self.blob, node, error = why, "another part is read");
        self.why.push(format!("{node}: {why}"));
    }
}

/// Rebuilds this node's shard from the others, and returns its length.
pub async fn compute(
    hub: &Hub,
    blob: BlobId,
    record: &Blob,
    own: usize,
    pace: &mut Pace,
) -> Result<u64, String> {
    let stripes = record.size.div_ceil((record.data * FRAME_DATA) as u64);
    let mut parts = Parts::new(hub, blob, record, (0, stripes), Some(own));
    let store = hub.store.clone();
    let text = |e: std::io::Error| e.to_string();
    let mut writing = beside(move || store.begin(blob)).await.map_err(text)?;
    let part = Some([own, record.data, record.nodes.len() - record.data]);
    let mut label = Label { part, size: Some(record.size), ..Label::new(blob, "", "") };
    for node in record.nodes.iter().filter(|node| **node != hub.name) {
        if let Ok(other) = hub.peers.label(node, blob).await {
            label = Label { part, ..other };
            break;
        }
    }
    let (mut encoder, mut pieces) = (Encoder::new(blob), vec![head(&label)]);
    for _ in 0..stripes {
        pace.keep(record.data * FRAME_DATA).await;
        let mut stripe = parts.next(true).await.map_err(|stop| match stop {
            Stop::Unwanted => "nobody wants it".into(),
            Stop::Missing(why) | Stop::Failed(why) => why,
        })?;
        let mut frame = stripe[own].take().unwrap_or_default();
        if !frame.is_empty() {
            pieces.extend(encoder.take(&mut frame));
        }
        writing = writing.write(&std::mem::take(&mut pieces)).await.map_err(text)?;
    }
    let size = encoder.size();
    let writing = writing.write(&encoder.finish()).await.map_err(text)?;
    beside(move || writing.finish()).await.map_err(text)?;
    Ok(size)
}
