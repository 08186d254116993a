//! The peer server, which accepts message streams and the requests of starting members.

use crate::bootstrap::{MemberConfig, StartError};
use crate::cells::CellRegistry;
use crate::core_loop::CoreMessage;
use crate::handle::MemberHandle;
use crate::peer::receive::read_stream;
use crate::peer::state_check::observed_state;
use crate::peer::transport::configure_socket;
use crate::version::check_peer;
use crate::wire::{Handshake, HandshakeResponse, MAGIC, PeerInfo, read_json, write_json};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use synod_base::{NodeId, Version};
use synod_consensus::Change;
use synod_facts::previous::SUPERSEDED;
use synod_kv_replica::WriteRequest;
use synod_kv_state::{Command, FIRST_CELL, MemberInfo};
use synod_process::owner::is_strange_client;
use synod_tls::{Stream, Tls};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum connections that have not completed the handshake, in total and per address. This
/// protects the node's file descriptors and stops one machine from locking out the others.
const HANDSHAKES_MAX: usize = 128;
const HANDSHAKES_PER_ADDRESS_MAX: usize = 64;
/// The interval between checks that a peer is still a member.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(1_000);

/// Binds the peer addresses, which all cells share. Responds with `Fresh` until a member is
/// running.
pub(crate) async fn listen(
    config: &MemberConfig,
    registry: &Arc<CellRegistry>,
) -> Result<(), StartError> {
    for address in &config.listen_peers {
        let listener = TcpListener::bind(address).await.map_err(|e| {
            StartError(format!("listen-peer-urls: cannot listen on {address}: {e}"))
        })?;
        tokio::task::spawn_local(accept(listener, registry.clone(), config.tls.clone()));
    }
    Ok(())
}

/// Counts the connections that have not completed the handshake, by address.
#[derive(Default)]
struct PendingHandshakes(RefCell<BTreeMap<IpAddr, usize>>);

/// Counts one connection as a pending handshake until dropped.
struct HandshakeGuard(Rc<PendingHandshakes>, IpAddr);

impl PendingHandshakes {
    /// Registers a connection, or returns `None` if a limit is reached.
    fn enter(self: &Rc<PendingHandshakes>, from: IpAddr) -> Option<HandshakeGuard> {
        let mut connections = self.0.borrow_mut();
        let address_count = connections.get(&from).copied().unwrap_or(0);
        if address_count >= HANDSHAKES_PER_ADDRESS_MAX
            || connections.values().sum::<usize>() >= HANDSHAKES_MAX
        {
            return None;
        }
        connections.insert(from, address_count + 1);
        Some(HandshakeGuard(self.clone(), from))
    }
}

impl Drop for HandshakeGuard {
    fn drop(&mut self) {
        let mut connections = self.0.0.borrow_mut();
        match connections.get_mut(&self.1) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(connections.remove(&self.1)),
        }
    }
}

async fn accept(listener: TcpListener, registry: Arc<CellRegistry>, tls: Option<Arc<Tls>>) {
    let pending = Rc::new(PendingHandshakes::default());
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                // Whoever acts as a member writes any key.
                if !stream.local_addr().is_ok_and(|own| !is_strange_client(from, own)) {
                    tracing::debug!(address = %from, "another user has connected to the peer port");
                    continue;
                }

                let Some(guard) = pending.enter(from.ip()) else {
                    tracing::debug!(address = %from, "too many connections are waiting for their handshake");
                    continue;
                };
                let registry = registry.clone();
                let tls = tls.clone();
                tokio::task::spawn_local(async move {
                    if let Err(e) = serve(stream, guard, &registry, tls).await {
                        tracing::debug!(address = %from, error = %e, "a peer's connection ended");
                    }
                });
            }
            Err(e) => {
                tracing::warn!(error = %e, "accepting a peer's connection failed");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn serve(
    stream: TcpStream,
    guard: HandshakeGuard,
    registry: &CellRegistry,
    tls: Option<Arc<Tls>>,
) -> io::Result<()> {
    configure_socket(&stream)?;
    let Some(tls) = tls else {
        return handle_handshake(Stream::Plain(stream), guard, registry).await;
    };
    let (stream, certificate) = tls.accept(stream).await?;
    tokio::select! {
        done = handle_handshake(stream, guard, registry) => done,
        () = tls.wait_revoked(&certificate) => Err(io::Error::other("the peer's certificate was revoked")),
    }
}

async fn handle_handshake(
    mut stream: Stream,
    guard: HandshakeGuard,
    registry: &CellRegistry,
) -> io::Result<()> {
    let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, read_handshake(&mut stream));
    let handshake = handshake.await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
    drop(guard);
    let handle = match &handshake {
        Handshake::Info { cell } => registry.get((*cell).max(FIRST_CELL)),
        Handshake::Stream { cluster, .. }
        | Handshake::Rejoin { cluster, .. }
        | Handshake::Recall { cluster, .. } => registry.by_cluster_id(*cluster),
    };
    let Some(handle) = handle else {
        let cell = if let Handshake::Info { cell } = handshake {
            cell.max(FIRST_CELL)
        } else {
            FIRST_CELL
        };
        if registry.was_member(cell) {
            return Err(io::Error::other(
                "a peer connected while the data directory is being opened",
            ));
        }
        return write_json(&mut stream, &HandshakeResponse::Fresh).await;
    };
    match handshake {
        Handshake::Info { .. } => write_json(&mut stream, &info(&handle)).await,
        Handshake::Recall { member, .. } => {
            let observed = observed_state(&handle, NodeId(member)).into();
            write_json(&mut stream, &HandshakeResponse::Recalled { observed }).await
        }
        Handshake::Rejoin { cluster, member } => {
            let response = if cluster == handle.cluster_id() {
                rejoin(&handle, member).await
            } else {
                HandshakeResponse::Refused { reason: "cluster id mismatch".into() }
            };
            write_json(&mut stream, &response).await
        }
        Handshake::Stream { cluster, .. } if handle.0.supersedes.contains(&cluster) => {
            write_json(&mut stream, &HandshakeResponse::Refused { reason: SUPERSEDED.into() }).await
        }
        Handshake::Stream {
            cluster,
            from,
            to,
            urls,
            incarnation,
            startup_state: held,
            version,
        } => {
            if cluster != handle.cluster_id() || to != handle.id().0 {
                let reason = format!(
                    "this is member {} of cluster {:x}, not member {to:x} of cluster {cluster:x}",
                    handle.id(),
                    handle.cluster_id()
                );
                return write_json(&mut stream, &HandshakeResponse::Refused { reason }).await;
            }
            let from = NodeId(from);
            if is_removed(&handle, from) {
                return write_json(&mut stream, &HandshakeResponse::Removed).await;
            }
            if let Err(reason) = check_peer(&handle, version.map(Version), &urls).await {
                return write_json(&mut stream, &HandshakeResponse::Refused { reason }).await;
            }
            if let Some(problem) = handle.0.incarnations.verify(&handle, from, incarnation, held) {
                tracing::warn!(peer = %from, error = problem, "a peer has lost acknowledged votes or log entries");
                return write_json(&mut stream, &HandshakeResponse::Forgotten { reason: problem })
                    .await;
            }
            write_json(&mut stream, &HandshakeResponse::Welcome { supports_relay: true }).await?;
            let mailbox = handle.0.mailbox.clone();
            let metrics = handle.0.metrics.clone();
            mailbox.push(CoreMessage::Connected { from, urls });
            tokio::select! {
                () = read_stream(stream, from, mailbox.clone(), metrics) => {}
                () = wait_for_removal(&handle, from) => mailbox.push(CoreMessage::Disconnected(from)),
            }
            Ok(())
        }
    }
}

/// Returns whether `id` has been removed from the cluster. Only a member with a leader can tell: a
/// partitioned member may have a stale membership, and the unknown peer may be its next leader.
fn is_removed(handle: &MemberHandle, id: NodeId) -> bool {
    let members = handle.published().members().clone();
    let may_be_member = members.is_empty()
        || members.contains_key(&id)
        || handle.status().consensus.membership.all().contains(&id);
    !may_be_member && handle.leader().is_some_and(|leader| leader != id)
}

/// Waits until `id` is removed. Its stream is then closed, because it learns of the removal only by
/// reconnecting.
async fn wait_for_removal(handle: &MemberHandle, id: NodeId) {
    while !is_removed(handle, id) {
        tokio::time::sleep(REMOVAL_POLL_INTERVAL).await;
    }
    // Allow time for the removal to reach the peer normally.
    tokio::time::sleep(REMOVAL_POLL_INTERVAL).await;
}

async fn read_handshake(stream: &mut Stream) -> io::Result<Handshake> {
    let mut magic = [0u8; 8];
    stream.read_exact(&mut magic).await?;
    if &magic != MAGIC {
        return Err(io::Error::other("not a Synod peer, or an incompatible version"));
    }
    read_json(stream).await
}

fn info(handle: &MemberHandle) -> HandshakeResponse {
    let published = handle.published();
    let learners = handle.status().consensus.membership.learners.clone();
    let members = published.members().values().map(|m| PeerInfo {
        id: m.id.0,
        name: m.name.clone(),
        peer_urls: m.peer_urls.clone(),
        client_urls: m.client_urls.clone(),
        learner: learners.contains(&m.id),
    });
    // A member that has joined but has no state yet responds as a fresh one.
    let members: Vec<_> = members.collect();
    if members.is_empty() {
        return HandshakeResponse::Fresh;
    }
    let protocol = handle.protocol().to_string();
    let cluster = handle.cluster_id();
    let id = handle.id().0;
    HandshakeResponse::Info { cluster, id, protocol, members, version: Version::CURRENT.0 }
}

/// Readmits a member that lost its disk, as a learner under its new ID. The leader replaces the old
/// ID once the learner is in sync.
async fn rejoin(handle: &MemberHandle, member: PeerInfo) -> HandshakeResponse {
    let status = handle.status();
    let published = handle.published();
    let previous_ids: Vec<NodeId> = published
        .members()
        .values()
        .filter(|m| m.peer_urls == member.peer_urls && m.id.0 != member.id)
        .map(|m| m.id)
        .collect();
    if previous_ids.is_empty() {
        return HandshakeResponse::Refused { reason: "no member has these peer URLs".into() };
    }
    handle.record_rejoining(&previous_ids);
    // Learners with these URLs are left over from earlier rejoin attempts.
    let stale =
        previous_ids.into_iter().filter(|t| status.consensus.membership.learners.contains(t));
    let stale: std::collections::BTreeSet<NodeId> = stale.collect();
    let info = MemberInfo {
        id: NodeId(member.id),
        name: member.name,
        peer_urls: member.peer_urls,
        client_urls: Vec::new(),
    };
    let mut commands = vec![Command::MemberSet(info).encode()];
    commands.extend(stale.iter().map(|id| Command::MemberRemove(*id).encode()));
    let change = Change {
        add_learners: [NodeId(member.id)].into(),
        remove_learners: stale,
        ..Change::default()
    };
    match handle.propose(WriteRequest::Change(change, commands)).await {
        Ok(_) => HandshakeResponse::Welcome { supports_relay: true },
        Err(e) => HandshakeResponse::Refused { reason: format!("{e:?}") },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unidentified_connections_are_limited_per_address() {
        let pending = Rc::new(PendingHandshakes::default());
        let address = |n: u8| IpAddr::from([10, 0, 0, n]);
        let mut permits: Vec<_> =
            (0..HANDSHAKES_PER_ADDRESS_MAX).map(|_| pending.enter(address(1))).collect();
        assert!(permits.iter().all(Option::is_some) && pending.enter(address(1)).is_none());
        assert!(pending.enter(address(2)).is_some());
        permits.pop();
        assert!(pending.enter(address(1)).is_some());
        drop(permits);
        assert!(pending.0.borrow().is_empty());
    }
}
