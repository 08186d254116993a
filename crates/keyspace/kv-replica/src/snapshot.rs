//! Streams snapshots to peers that need compacted entries.
//!
//! Chunk 0 is the boundary (index, ballot, membership). The other chunks use the export format of
//! `synod_kv_state`. The sender keeps and resends unacknowledged chunks, so a transfer resumes after a
//! lost chunk or a broken connection. If the receiver loses its staging area, the transfer
//! restarts.
//!
//! A receiver keeps its current stream while that is active, and refuses others. Several members
//! may send a snapshot at once, and streams that preempted each other would never finish. A sender
//! reads no data until the first chunk is accepted.
//!
//! **Invariant**: chunks are read in the background ([`SnapshotJob`]), never within a step.
//! Skipping many deleted keys can take seconds, and a leader that blocked that long would appear
//! dead.

#[cfg(test)]
pub(crate) mod tests;

use crate::cell::{CellLimits, CellOutput, Replica, RequestFailure};
use crate::event::CellEvent;
use crate::message::PeerMessage;
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use synod_base::codec::{DecodeError, Reader, put_varint};
use synod_base::{NodeId, Tick, is_planted};
use synod_consensus::{Input, Membership, SnapshotMeta};
use synod_kv_state::{
    PublishedState, SnapshotCursor, SnapshotReader, SnapshotWriter, Store, StoreError, StoreView,
};

const RESEND_INTERVAL_MS: u64 = 500;
/// The receiver flushes the whole snapshot before it acknowledges the last chunk. The sender waits
/// this many idle timeouts for that, because giving up would also drop the receiver's backlog.
const INSTALL_IDLE_TIMEOUTS: u64 = 6;

/// Streams that this node sends, and the one that it receives.
pub(crate) struct SnapshotTransfers<V: StoreView> {
    sending: BTreeMap<NodeId, OutgoingSnapshot<V>>,
    receiving: Option<IncomingSnapshot>,
    next_stream: u64,
}

struct OutgoingSnapshot<V: StoreView> {
    stream: u64,
    /// Chunk 0, resent as a keepalive while there is nothing else to send.
    meta: Bytes,
    state: Arc<PublishedState<V>>,
    cursor: SnapshotCursor,
    /// Whether a read job is running.
    reading: bool,
    /// The time at which the last read job finished. Keepalives stop if the next one takes too
    /// long.
    last_read: Tick,
    /// Unacknowledged chunks as (number, last, bytes), sent or not.
    unacked: VecDeque<(u64, bool, Bytes)>,
    next_chunk: u64,
    complete: bool,
    last_ack: Tick,
    last_sent: Tick,
    resend: bool,
    acked_bytes: u64,
}

/// The progress of an outgoing snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotProgress {
    /// The receiver.
    pub to: NodeId,
    /// The last index that it covers.
    pub index: u64,
    /// Bytes that the receiver has acknowledged.
    pub sent_bytes: u64,
    /// The logical size of the state, which approximates the snapshot's size.
    pub total_bytes: u64,
}

/// A possibly slow job that reads the next chunks of a snapshot.
pub struct SnapshotJob {
    to: NodeId,
    stream: u64,
    read: Box<dyn FnOnce() -> Result<Vec<Chunk>, StoreError> + Send>,
}

/// A chunk and the cursor after it.
type Chunk = (Bytes, SnapshotCursor);

/// The result of a [`SnapshotJob`], for [`crate::CellInput::SnapshotRead`].
pub struct SnapshotChunks {
    to: NodeId,
    stream: u64,
    result: Result<Vec<Chunk>, StoreError>,
}

impl SnapshotJob {
    /// Reads the chunks.
    pub fn run(self) -> SnapshotChunks {
        SnapshotChunks { to: self.to, stream: self.stream, result: (self.read)() }
    }
}

impl fmt::Debug for SnapshotJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SnapshotJob(stream {} to {})", self.stream, self.to)
    }
}

impl fmt::Debug for SnapshotChunks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SnapshotPieces(stream {} to {})", self.stream, self.to)
    }
}

struct IncomingSnapshot {
    from: NodeId,
    stream: u64,
    next_chunk: u64,
    meta: SnapshotMeta,
    reader: SnapshotReader,
    /// The arrival time of the last chunk.
    last_chunk: Tick,
    /// Whether the connection to the sender has dropped since then.
    disconnected: bool,
}

impl IncomingSnapshot {
    fn is_stream(&self, from: NodeId, stream: u64) -> bool {
        (self.from, self.stream) == (from, stream)
    }
}

impl<V: StoreView> SnapshotTransfers<V> {
    /// Returns whether no snapshot is being sent or received.
    pub fn is_idle(&self) -> bool {
        self.sending.is_empty() && self.receiving.is_none()
    }

    pub fn new(seed: u64) -> SnapshotTransfers<V> {
        // Stream IDs differ across restarts.
        SnapshotTransfers { sending: BTreeMap::new(), receiving: None, next_stream: seed >> 8 }
    }

    pub fn progress(&self) -> Vec<SnapshotProgress> {
        let progress = |(to, s): (&NodeId, &OutgoingSnapshot<V>)| SnapshotProgress {
            to: *to,
            index: s.state.applied(),
            sent_bytes: s.acked_bytes,
            total_bytes: s.state.logical_size(),
        };
        self.sending.iter().map(progress).collect()
    }

    pub fn on_disconnect(&mut self, peer: NodeId) {
        if let Some(s) = self.sending.get_mut(&peer) {
            s.resend = true;
        }
        if let Some(r) = self.receiving.as_mut().filter(|r| r.from == peer) {
            r.disconnected = true;
        }
    }
}

fn encode_meta(meta: &SnapshotMeta) -> Bytes {
    let mut out = Vec::new();
    put_varint(&mut out, meta.index);
    put_varint(&mut out, meta.term);
    meta.membership.encode(&mut out);
    put_varint(&mut out, meta.joint_until);
    out.into()
}

pub(crate) fn decode_meta(bytes: Bytes) -> Result<SnapshotMeta, DecodeError> {
    let mut r = Reader::new(bytes);
    let index = r.varint("index")?;
    let term = r.varint("term")?;
    let membership = Membership::decode(&mut r)?;
    // A stored snapshot may end here.
    let joint_until = if r.remaining() > 0 { r.varint("end of the joint membership")? } else { 0 };
    r.end("end of the snapshot metadata")?;
    Ok(SnapshotMeta { index, term, membership, joint_until })
}

impl<S: Store> Replica<S> {
    pub(crate) fn start_transfer(&mut self, to: NodeId, out: &mut Vec<CellOutput>) {
        if self.transfers.sending.contains_key(&to) {
            return;
        }
        let published = self.reader.published();
        let Some(meta) = self.core.boundary(published.applied()) else {
            self.end_transfer(to, None, out);
            return;
        };
        let stream = self.transfers.next_stream;
        self.transfers.next_stream += 1;
        let index = meta.index;
        let meta = encode_meta(&meta);
        let first = (0, false, meta.clone());
        let sending = OutgoingSnapshot {
            stream,
            meta,
            state: published,
            cursor: SnapshotCursor::default(),
            reading: false,
            last_read: self.now,
            unacked: [first].into(),
            next_chunk: 1,
            complete: false,
            last_ack: self.now,
            last_sent: self.now,
            resend: true,
            acked_bytes: 0,
        };
        self.transfers.sending.insert(to, sending);
        out.push(CellOutput::Event(CellEvent::SnapshotStarted { to, index }));
        self.pump_transfers(out);
    }

    fn end_transfer(&mut self, to: NodeId, installed: Option<u64>, out: &mut Vec<CellOutput>) {
        self.transfers.sending.remove(&to);
        out.push(CellOutput::Event(CellEvent::SnapshotEnded { to, installed }));
        // Report it at the end of the turn, because this may run inside a protocol step.
        self.snapshots_ended.push((to, installed));
    }

    /// Sends chunks as the windows allow, and aborts transfers that have timed out.
    pub(crate) fn pump_transfers(&mut self, out: &mut Vec<CellOutput>) {
        let peers: Vec<NodeId> = self.transfers.sending.keys().copied().collect();
        for to in peers {
            let Some(s) = self.transfers.sending.get_mut(&to) else { continue };
            let is_member = self.status.membership.all().contains(&to);
            // The idle timeout applies only while chunks are unacknowledged.
            let awaits_ack = !s.unacked.is_empty();
            let timeouts = if s.complete { INSTALL_IDLE_TIMEOUTS } else { 1 };
            let timeout = self.limits.snapshot_idle_ms * timeouts;
            if !is_member || awaits_ack && self.now.since(s.last_ack) > timeout {
                self.end_transfer(to, None, out);
                continue;
            }
            pump(s, to, self.now, &self.limits, out);
        }
    }

    /// Sends the chunks that a job has read.
    pub(crate) fn on_snapshot_read(&mut self, chunks: SnapshotChunks, out: &mut Vec<CellOutput>) {
        let SnapshotChunks { to, stream, result: read } = chunks;
        let sending = self.transfers.sending.get_mut(&to).filter(|s| s.stream == stream);
        let Some(s) = sending else { return };
        let read = match read {
            Ok(read) => read,
            Err(e) => {
                out.push(CellOutput::Fatal(format!("the state store failed: {e}")));
                return self.end_transfer(to, None, out);
            }
        };
        (s.reading, s.last_read) = (false, self.now);
        if s.unacked.is_empty() {
            s.last_ack = self.now;
        }
        s.last_sent = self.now;
        for (bytes, cursor) in read {
            s.complete = cursor.is_end();
            s.cursor = cursor;
            let chunk = (s.next_chunk, s.complete, bytes);
            s.next_chunk += 1;
            out.push(chunk_message(to, s.stream, &chunk));
            s.unacked.push_back(chunk);
        }
        self.pump_transfers(out);
    }

    /// Reports finished transfers to the protocol. Must not be called inside a protocol step.
    pub(crate) fn report_ended_transfers(&mut self, out: &mut Vec<CellOutput>) {
        for (to, installed) in std::mem::take(&mut self.snapshots_ended) {
            self.drive(Input::SnapshotSent { to, installed }, out);
        }
    }

    pub(crate) fn on_chunk_acked(
        &mut self,
        from: NodeId,
        stream: u64,
        next: u64,
        installed: Option<u64>,
        failed: bool,
        out: &mut Vec<CellOutput>,
    ) {
        let Some(s) = self.transfers.sending.get_mut(&from).filter(|s| s.stream == stream) else {
            return;
        };
        let is_behind = next < s.unacked.front().map_or(s.next_chunk, |u| u.0);
        // A receiver that restarted has nothing, or only the boundary from a keepalive.
        let restarted = is_behind && next <= 1;
        if failed || installed.is_some() || restarted {
            self.end_transfer(from, installed, out);
            return;
        }
        if is_behind {
            // Messages overtake each other when the route to a peer changes.
            return;
        }
        s.last_ack = self.now;
        while let Some((_, _, bytes)) = s.unacked.pop_front_if(|u| u.0 < next) {
            s.acked_bytes += bytes.len() as u64;
        }
        self.pump_transfers(out);
    }

    /// Returns how long an incoming stream counts as active after its last chunk.
    pub(crate) fn stream_active_ms(&self) -> u64 {
        let active_ms = (8 * self.limits.consensus.election_ms).max(4 * RESEND_INTERVAL_MS);
        active_ms.min(self.limits.snapshot_idle_ms)
    }

    /// Returns the sender of an active incoming stream, if it is not `from`.
    fn other_active_sender(&self, from: NodeId) -> Option<NodeId> {
        let now = self.now;
        let active_ms = self.stream_active_ms();
        let is_active = |r: &&IncomingSnapshot| {
            let is_newer = r.meta.index > self.applied();
            r.from != from && is_newer && !r.disconnected && now.since(r.last_chunk) < active_ms
        };
        self.transfers.receiving.as_ref().filter(is_active).map(|r| r.from)
    }

    pub(crate) fn on_chunk(
        &mut self,
        from: NodeId,
        stream: u64,
        number: u64,
        last: bool,
        bytes: Bytes,
        out: &mut Vec<CellOutput>,
    ) {
        if self.state.is_none() {
            // The sender will resend the chunk.
            return;
        }
        let mut installed = None;
        let mut failed = false;
        if let Some(other) = self.other_active_sender(from).filter(|_| number == 0) {
            let reason = format!("a snapshot from {other} is already being received");
            out.push(CellOutput::Event(CellEvent::SnapshotRefused { from, reason }));
            let message =
                PeerMessage::SnapshotAck { stream, next: 0, installed: None, failed: true };
            return out.push(CellOutput::Send { to: from, message });
        }
        match self.feed_chunk(from, stream, number, last, bytes, out) {
            Ok(done) => installed = done,
            Err(cause) => {
                failed = true;
                self.transfers.receiving = None;
                let aborted = self.state.as_mut().map(|state| state.store_mut().stage_abort());
                if let Some(Err(e)) = aborted {
                    self.fatal(&e, out);
                }
                out.push(CellOutput::Event(CellEvent::SnapshotRefused { from, reason: cause }));
            }
        }
        let receiving = self.transfers.receiving.as_ref().filter(|r| r.is_stream(from, stream));
        let next = receiving.map_or(0, |r| r.next_chunk);
        let message = PeerMessage::SnapshotAck { stream, next, installed, failed };
        out.push(CellOutput::Send { to: from, message });
    }

    fn feed_chunk(
        &mut self,
        from: NodeId,
        stream: u64,
        number: u64,
        last: bool,
        bytes: Bytes,
        out: &mut Vec<CellOutput>,
    ) -> Result<Option<u64>, String> {
        let now = self.now;
        let transfer = self.transfers.receiving.as_mut().filter(|r| r.is_stream(from, stream));
        let is_receiving =
            transfer.map(|r| (r.last_chunk, r.disconnected) = (now, false)).is_some();
        let Some(state) = &mut self.state else { return Ok(None) };
        if number == 0 && !is_receiving {
            let meta = decode_meta(bytes).map_err(|e| e.to_string())?;
            if meta.index <= state.applied() {
                return Ok(Some(state.applied()));
            }
            state.store_mut().stage_begin().map_err(|e| e.to_string())?;
            let reader = SnapshotReader::new();
            let last_chunk = now;
            let disconnected = false;
            let receiving = IncomingSnapshot {
                from,
                stream,
                next_chunk: 1,
                meta,
                reader,
                last_chunk,
                disconnected,
            };
            self.transfers.receiving = Some(receiving);
            return Ok(None);
        }
        let Some(r) = self.transfers.receiving.as_mut().filter(|r| r.is_stream(from, stream))
        else {
            return Ok(None);
        };
        if number != r.next_chunk {
            return Ok(None);
        }
        r.next_chunk += 1;
        let pairs = r.reader.feed(&bytes).map_err(|e| e.to_string())?;
        state.store_mut().stage_put(pairs).map_err(|e| e.to_string())?;
        if !last {
            return Ok(None);
        }
        let Some(r) = self.transfers.receiving.take() else { return Ok(None) };
        r.reader.finish().map_err(|e| e.to_string())?;
        self.install(r.from, r.meta, out)
    }

    fn install(
        &mut self,
        from: NodeId,
        meta: SnapshotMeta,
        out: &mut Vec<CellOutput>,
    ) -> Result<Option<u64>, String> {
        let index = meta.index;
        let Some(state) = &mut self.state else { return Ok(None) };
        if index <= state.applied() {
            state.store_mut().stage_abort().map_err(|e| e.to_string())?;
            return Ok(Some(state.applied()));
        }
        let swapped = state
            .stage_boundary(if is_planted("cell: an installed snapshot loses its log position") {
                encode_meta(&SnapshotMeta::default())
            } else {
                encode_meta(&meta)
            })
            .and_then(|()| state.store_mut().stage_swap())
            .and_then(|()| state.reload());
        let applied = state.applied();
        let clock = state.lease_clock();
        let revision = state.revision();
        if let Err(e) = swapped {
            self.fatal(&e, out);
            return Ok(None);
        }
        if applied != index {
            out.push(CellOutput::Fatal(format!(
                "the snapshot from {from} declared index {index}, but contains index {applied}"
            )));
            return Ok(None);
        }
        self.synced = index;
        self.duties.sync_clock(clock, self.is_leader(), self.now);
        out.push(CellOutput::Event(CellEvent::SnapshotInstalled { from, index, revision }));
        out.push(CellOutput::StateReplaced);
        for ticket in self.requests.take_covered_by_snapshot(index) {
            out.push(CellOutput::Respond { ticket, result: Err(RequestFailure::Unknown) });
        }
        self.drive(Input::SnapshotInstalled(meta), out);
        self.report_applied(out);
        self.release_reads(out);
        Ok(Some(index))
    }
}

/// Wraps a chunk in a message.
fn chunk_message(
    to: NodeId,
    stream: u64,
    (number, last, bytes): &(u64, bool, Bytes),
) -> CellOutput {
    let number = *number;
    let last = *last;
    let bytes = bytes.clone();
    CellOutput::Send { to, message: PeerMessage::SnapshotChunk { stream, number, last, bytes } }
}

fn pump<V: StoreView>(
    s: &mut OutgoingSnapshot<V>,
    to: NodeId,
    now: Tick,
    limits: &CellLimits,
    out: &mut Vec<CellOutput>,
) {
    let window = limits.snapshot_window;
    if s.resend
        || (now.since(s.last_sent) >= RESEND_INTERVAL_MS
            && now.since(s.last_ack) >= RESEND_INTERVAL_MS)
    {
        s.resend = false;
        s.last_sent = now;
        out.extend(s.unacked.iter().map(|u| chunk_message(to, s.stream, u)));
        if s.unacked.is_empty() && now.since(s.last_read) < limits.snapshot_idle_ms {
            out.push(chunk_message(to, s.stream, &(0, false, s.meta.clone())));
        }
    }
    // Read nothing until the stream is accepted. Then read at least half a window at a time,
    // because each job costs a thread.
    let awaits_first_ack = s.unacked.front().is_some_and(|u| u.0 == 0);
    if awaits_first_ack || s.complete || s.reading || s.unacked.len() > window / 2 {
        return;
    }
    s.reading = true;
    let writer = SnapshotWriter::new(s.state.clone(), limits.snapshot_chunk_bytes);
    let mut cursor = s.cursor.clone();
    let count = window - s.unacked.len();
    let read = move || {
        let mut chunks = Vec::new();
        while chunks.len() < count
            && let Some((bytes, next)) = writer.chunk(&cursor)?
        {
            cursor = next.clone();
            chunks.push((bytes, next));
        }
        Ok(chunks)
    };
    out.push(CellOutput::ReadSnapshot(SnapshotJob { to, stream: s.stream, read: Box::new(read) }));
}
