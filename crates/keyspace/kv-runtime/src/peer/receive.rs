//! Reads the frames of an inbound peer connection into the core's mailbox.

use crate::core_loop::CoreMessage;
use crate::mailbox::Mailbox;
use crate::metrics::MemberMetrics;
use crate::peer::quiescence::{QUIESCE_CELL, QuiesceSignal};
use crate::peer::relay::{RELAY_CELL, RelayedMessage};
use crate::peer::transport::PROBE_CELL;
use crate::wire::take_frame;
use bytes::BytesMut;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use synod_base::NodeId;
use synod_kv_replica::PeerMessage;
use synod_tls::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::sleep;

/// Maximum bytes from one peer waiting for the core thread. Reading then pauses.
const UNDRAINED_BYTES_MAX: usize = 64 << 20;
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Reads a peer's frames until its connection ends.
pub(crate) async fn read_stream(
    mut stream: Stream,
    from: NodeId,
    mailbox: Arc<Mailbox<CoreMessage>>,
    metrics: Arc<MemberMetrics>,
) {
    let reason = match read_frames(&mut stream, from, &mailbox, &metrics).await {
        Ok(()) => "connection closed".to_owned(),
        Err(e) => e.to_string(),
    };
    tracing::debug!(peer = %from, error = reason, "the connection from a peer ended");
    mailbox.push(CoreMessage::Disconnected(from));
}

async fn read_frames(
    stream: &mut Stream,
    from: NodeId,
    mailbox: &Mailbox<CoreMessage>,
    metrics: &MemberMetrics,
) -> io::Result<()> {
    let mut buffer = BytesMut::with_capacity(64 << 10);
    let mut batch = Vec::new();
    // Bytes received since the core thread last drained the mailbox.
    let mut waiting = 0;
    let mut drains = mailbox.drains();
    // The peer's metrics exist only once this member also dials it.
    let mut peer_metrics = None;
    loop {
        // Apply backpressure so that a stalled core does not accumulate unbounded input.
        while waiting > UNDRAINED_BYTES_MAX && mailbox.drains() == drains {
            sleep(DRAIN_POLL_INTERVAL).await;
        }
        if mailbox.drains() != drains {
            (waiting, drains) = (0, mailbox.drains());
        }
        buffer.reserve(16 << 10);
        let n = stream.read_buf(&mut buffer).await?;
        if n == 0 {
            return Ok(());
        }
        waiting += n;
        if peer_metrics.is_none() {
            peer_metrics = metrics.peers().get(&from).cloned();
        }
        if let Some(peer_metrics) = &peer_metrics {
            peer_metrics.received_bytes.add(n as u64);
        }
        while let Some((cell, payload)) = take_frame(&mut buffer)? {
            if cell == PROBE_CELL {
                // Never blocks, because a peer has at most one probe in flight.
                stream.write_all(&[0]).await?;
                stream.flush().await?;
                continue;
            }
            if cell == QUIESCE_CELL {
                batch.push(CoreMessage::Quiesce { from, signal: QuiesceSignal::decode(payload)? });
                continue;
            }
            if cell == RELAY_CELL {
                batch.push(CoreMessage::Relayed {
                    relay: from,
                    relayed: RelayedMessage::decode(payload)?,
                });
                continue;
            }
            let message = PeerMessage::decode(payload).map_err(io::Error::other)?;
            batch.push(CoreMessage::Peer { from, cell, message });
        }
        if !batch.is_empty() {
            mailbox.push_all(&mut batch);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::put_frame;
    use synod_kv_replica::WriteRequest;
    use tokio::net::{TcpListener, TcpStream};
    use tokio::time::timeout;

    /// While the core thread is stalled, the data accepted from a peer is bounded.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn full_mailbox_applies_backpressure_to_peers() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to = listener.local_addr().unwrap();
        let (sender, accepted) = tokio::join!(TcpStream::connect(to), listener.accept());
        let mut sender = sender.unwrap();
        let accepted = accepted.unwrap().0;
        let mailbox = Arc::new(Mailbox::new());
        let reading = mailbox.clone();
        synod_task::spawn(async move {
            let mut stream = Stream::Plain(accepted);
            let metrics = MemberMetrics::default();
            read_frames(&mut stream, NodeId(2), &reading, &metrics).await
        });
        let items = vec![(1, WriteRequest::Command(vec![b'v'; 1 << 20].into()))];
        let message = PeerMessage::Forward { term: 1, id: Default::default(), items };
        let mut frame = Vec::new();
        put_frame(&mut frame, 1, |out| message.encode(out));
        let mut sent = 0;
        let rest = |sent: usize| &frame[sent % frame.len()..];
        while let Ok(written) = timeout(Duration::from_secs(1), sender.write(rest(sent))).await {
            sent += written.unwrap();
            assert!(sent < 3 * UNDRAINED_BYTES_MAX, "it is read without an end");
        }
        assert!(sent >= UNDRAINED_BYTES_MAX, "{sent} bytes only");
        mailbox.drain_into(&mut Vec::new());
        let write_result = timeout(Duration::from_secs(10), sender.write_all(rest(sent))).await;
        write_result.expect("the peer resumes reading").unwrap();
    }
}
