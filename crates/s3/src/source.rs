//! Sequential frame reads from a local or remote blob file.

use crate::blob_id::BlobId;
use crate::hub::Hub;
use crate::image::{self, frames};
use crate::serve::open;
use crate::store::{READ_FRAMES, Reading, is_lost};
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use std::collections::VecDeque;
use std::io::ErrorKind;
use std::time::Duration;

/// The timeout for a node that stalls in the middle of a file.
const STALLED_AFTER: Duration = Duration::from_secs(5);

/// The reason that a read ended early.
pub enum Stop {
    /// The receiver was dropped.
    Unwanted,
    /// The file does not exist, for example on a node that is still rebuilding.
    Missing(String),
    Failed(String),
}

/// A reader of one blob file's frames.
pub struct Source {
    blob: BlobId,
    node: String,
    /// Bytes of data in the file.
    size: u64,
    next: u64,
    to: u64,
    from: From,
}

enum From {
    Here(Reading, VecDeque<Bytes>),
    There(Incoming, BytesMut),
}

impl Source {
    /// Opens frames `next..to` of a replica or shard that has `size` bytes of data.
    pub async fn open(
        hub: &Hub,
        node: &str,
        (blob, part): (BlobId, Option<usize>),
        size: u64,
        (next, to): (u64, u64),
    ) -> Result<Source, Stop> {
        let to = to.min(frames(size));
        let from = match node == hub.name {
            true => {
                let reading = open(hub, blob, part).await.map_err(|e| match e.kind() {
                    ErrorKind::NotFound => Stop::Missing("there is no file".into()),
                    _ => Stop::Failed(e.to_string()),
                })?;
                if reading.size != size {
                    return Err(Stop::Failed(format!("it has {} bytes, not {size}", reading.size)));
                }
                From::Here(reading, VecDeque::new())
            }
            false => {
                let asked = hub.peers.frames(node, blob, part, (next, to)).await;
                From::There(asked.map_err(Stop::Failed)?, BytesMut::new())
            }
        };
        Ok(Source { blob, node: node.to_owned(), size, next, to, from })
    }

    /// Returns the verified data of the next frame.
    pub async fn next(&mut self, hub: &Hub) -> Result<Bytes, Stop> {
        let frame = match &mut self.from {
            From::Here(reading, read) => {
                if read.is_empty() {
                    let (from, count) = (self.next, READ_FRAMES.min(self.to - self.next));
                    let some = reading.next(from, count).await;
                    if some.as_ref().is_err_and(is_lost) {
                        hub.is_damaged(self.blob);
                    }
                    read.extend(some.map_err(|e| Stop::Failed(e.to_string()))?);
                }
                read.pop_front()
            }
            From::There(body, buffer) => {
                let length = image::frame_length(self.size, self.next);
                while buffer.len() < length {
                    let more = tokio::time::timeout(STALLED_AFTER, body.frame()).await;
                    let Ok(more) = more else {
                        hub.peers.is_silent(&self.node);
                        return Err(Stop::Failed("it stands still".into()));
                    };
                    let more = more.ok_or_else(|| Stop::Failed("it ended too early".into()))?;
                    let more = more.map_err(|e| Stop::Failed(e.to_string()))?;
                    if let Ok(data) = more.into_data() {
                        buffer.extend_from_slice(&data);
                    }
                }
                let frame = buffer.split_to(length).freeze();
                image::check_frame(self.blob, self.next, &frame).map_err(Stop::Failed)?;
                Some(frame)
            }
        };
        let frame = frame.ok_or_else(|| Stop::Failed("it ended too early".into()))?;
        self.next += 1;
        Ok(frame.slice(..image::data_of(&frame)))
    }
}
