//! Sequential frame reads from a local or remote blob file.

use crate::context::StoreContext;
use crate::disk::blob_id::BlobId;
use crate::disk::format::{self, frames};
use crate::disk::store::{BlobFileReader, READ_FRAMES, is_lost};
use crate::replicas::peer_server::open_local;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use std::collections::VecDeque;
use std::io::ErrorKind;
use std::time::Duration;

/// The timeout for a node that stalls in the middle of a file.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason that a read ended early.
pub enum ReadError {
    /// The receiver was dropped.
    Cancelled,
    /// The file does not exist, for example on a node that is still rebuilding.
    Missing(String),
    Failed(String),
}

/// A reader of one blob file's frames.
pub struct FrameSource {
    blob: BlobId,
    node: String,
    /// Bytes of data in the file.
    size: u64,
    next: u64,
    end_frame: u64,
    origin: Origin,
}

enum Origin {
    Local(BlobFileReader, VecDeque<Bytes>),
    Remote(Incoming, BytesMut),
}

impl FrameSource {
    /// Opens frames `next..to` of a replica or shard that has `size` bytes of data.
    pub async fn open(
        ctx: &StoreContext,
        node: &str,
        (blob, shard): (BlobId, Option<usize>),
        size: u64,
        (next, to): (u64, u64),
    ) -> Result<FrameSource, ReadError> {
        let to = to.min(frames(size));
        let origin = if node == ctx.name {
            let reader = open_local(ctx, blob, shard).await.map_err(|e| match e.kind() {
                ErrorKind::NotFound => ReadError::Missing("file not found".into()),
                _ => ReadError::Failed(e.to_string()),
            })?;
            if reader.size != size {
                return Err(ReadError::Failed(format!(
                    "the file has {} bytes, expected {size}",
                    reader.size
                )));
            }
            Origin::Local(reader, VecDeque::new())
        } else {
            let response = ctx.peers.frames(node, blob, shard, (next, to)).await;
            Origin::Remote(response.map_err(ReadError::Failed)?, BytesMut::new())
        };
        Ok(FrameSource { blob, node: node.to_owned(), size, next, end_frame: to, origin })
    }

    /// Returns the verified data of the next frame.
    pub async fn next(&mut self, ctx: &StoreContext) -> Result<Bytes, ReadError> {
        let frame = match &mut self.origin {
            Origin::Local(reader, read) => {
                if read.is_empty() {
                    let from = self.next;
                    let count = READ_FRAMES.min(self.end_frame - self.next);
                    let batch = reader.read_frames(from, count).await;
                    if batch.as_ref().is_err_and(is_lost) {
                        ctx.report_corrupt(self.blob);
                    }
                    read.extend(batch.map_err(|e| ReadError::Failed(e.to_string()))?);
                }
                read.pop_front()
            }
            Origin::Remote(body, buffer) => {
                let length = format::frame_length(self.size, self.next);
                while buffer.len() < length {
                    let next_frame = tokio::time::timeout(STALL_TIMEOUT, body.frame()).await;
                    let Ok(next_frame) = next_frame else {
                        ctx.peers.mark_unreachable(&self.node);
                        return Err(ReadError::Failed("the transfer stalled".into()));
                    };
                    let next_frame = next_frame
                        .ok_or_else(|| ReadError::Failed("the data ended too early".into()))?;
                    let next_frame = next_frame.map_err(|e| ReadError::Failed(e.to_string()))?;
                    if let Ok(data) = next_frame.into_data() {
                        buffer.extend_from_slice(&data);
                    }
                }
                let frame = buffer.split_to(length).freeze();
                format::check_frame(self.blob, self.next, &frame).map_err(ReadError::Failed)?;
                Some(frame)
            }
        };
        let frame = frame.ok_or_else(|| ReadError::Failed("the data ended too early".into()))?;
        self.next += 1;
        Ok(frame.slice(..format::data_length(&frame)))
    }
}
