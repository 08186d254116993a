//! The peer server, which accepts message streams and the requests of starting members.

use crate::bootstrap::{Config, StartError};
use crate::cells::{KNOWS, Seats};
use crate::core_loop::ToCore;
use crate::handle::Handle;
use crate::recall::known_of;
use crate::transport::{read_stream, tune};
use crate::wire::{Answer, MAGIC, Opening, PeerInfo, read_json, write_json};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use synod_base::NodeId;
use synod_cell::Work;
use synod_consensus::Change;
use synod_mvcc::{Command, FIRST_CELL, MemberInfo};
use synod_net::{Stream, Tls};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};

const OPENING_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum connections that have not completed the handshake, in total and per address. This
/// protects the node's file descriptors and stops one machine from locking out the others.
const STRANGERS_MAX: usize = 128;
const STRANGERS_OF_ONE: usize = 64;
/// The interval between checks that a peer is still a member.
const LOOK_AGAIN: Duration = Duration::from_millis(1_000);

/// Binds the peer addresses, which all cells share. Responds with `Fresh` until a member is
/// running.
pub(crate) async fn listen(config: &Config, seats: &Arc<Seats>) -> Result<(), StartError> {
    for address in &config.listen_peers {
        let listener = TcpListener::bind(address).await.map_err(|e| {
            StartError(format!("listen-peer-urls: cannot listen on {address}: {e}"))
        })?;
        tokio::task::spawn_local(accept(listener, seats.clone(), config.tls.clone()));
    }
    Ok(())
}

/// Counts the connections that have not completed the handshake, by address.
#[derive(Default)]
struct Strangers(RefCell<BTreeMap<IpAddr, usize>>);

/// A guard for one such connection.
struct Stranger(Rc<Strangers>, IpAddr);

impl Strangers {
    /// Registers a connection, or returns `None` if a limit is reached.
    fn enter(self: &Rc<Strangers>, from: IpAddr) -> Option<Stranger> {
        let mut all = self.0.borrow_mut();
        let own = all.get(&from).copied().unwrap_or(0);
        if own >= STRANGERS_OF_ONE || all.values().sum::<usize>() >= STRANGERS_MAX {
            return None;
        }
        all.insert(from, own + 1);
        Some(Stranger(self.clone(), from))
    }
}

impl Drop for Stranger {
    fn drop(&mut self) {
        let mut all = self.0.0.borrow_mut();
        match all.get_mut(&self.1) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(all.remove(&self.1)),
        }
    }
}

async fn accept(listener: TcpListener, seats: Arc<Seats>, tls: Option<Arc<Tls>>) {
    let strangers = Rc::new(Strangers::default());
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                let Some(stranger) = strangers.enter(from.ip()) else {
                    tracing::debug!(address = %from, "too many connections have not said what they want");
                    continue;
                };
                let (seats, tls) = (seats.clone(), tls.clone());
                tokio::task::spawn_local(async move {
                    if let Err(e) = serve(stream, stranger, &seats, tls).await {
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
    stranger: Stranger,
    seats: &Seats,
    tls: Option<Arc<Tls>>,
) -> io::Result<()> {
    tune(&stream)?;
    let Some(tls) = tls else { return answer(Stream::Plain(stream), stranger, seats).await };
    let (stream, shown) = tls.accept(stream).await?;
    tokio::select! {
        done = answer(stream, stranger, seats) => done,
        () = tls.revoked(&shown) => Err(io::Error::other("its certificate was revoked")),
    }
}

async fn answer(mut stream: Stream, stranger: Stranger, seats: &Seats) -> io::Result<()> {
    let opening = tokio::time::timeout(OPENING_TIMEOUT, read_opening(&mut stream));
    let opening = opening.await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
    drop(stranger);
    let handle = match &opening {
        Opening::Info { cell } => seats.get((*cell).max(FIRST_CELL)),
        Opening::Stream { cluster, .. }
        | Opening::Rejoin { cluster, .. }
        | Opening::Recall { cluster, .. } => seats.of_cluster(*cluster),
    };
    let Some(handle) = handle else {
        let cell =
            if let Opening::Info { cell } = opening { cell.max(FIRST_CELL) } else { FIRST_CELL };
        if seats.was_in(cell) {
            return Err(io::Error::other("a peer asks while the data are being opened"));
        }
        return write_json(&mut stream, &Answer::Fresh).await;
    };
    match opening {
        Opening::Info { .. } => write_json(&mut stream, &info(&handle)).await,
        Opening::Recall { member, .. } => {
            let known = known_of(&handle, NodeId(member)).into();
            write_json(&mut stream, &Answer::Recalled { known }).await
        }
        Opening::Rejoin { cluster, member } => {
            let answer = if cluster == handle.cluster_id() {
                rejoin(&handle, member).await
            } else {
                Answer::Refused { why: "that is another cluster".into() }
            };
            write_json(&mut stream, &answer).await
        }
        Opening::Stream { cluster, from, to, urls, life, held } => {
            if cluster != handle.cluster_id() || to != handle.id().0 {
                let why = format!(
                    "this is member {} of cluster {:x}, not {to:x} of {cluster:x}",
                    handle.id(),
                    handle.cluster_id()
                );
                return write_json(&mut stream, &Answer::Refused { why }).await;
            }
            let from = NodeId(from);
            if is_removed(&handle, from) {
                return write_json(&mut stream, &Answer::Removed).await;
            }
            if let Some(what) = handle.0.lives.compare(&handle, from, life, held) {
                tracing::warn!(peer = %from, error = what, "a member has forgotten what it promised");
                return write_json(&mut stream, &Answer::Forgotten { what }).await;
            }
            write_json(&mut stream, &Answer::Welcome { passes: true }).await?;
            let (mailbox, metrics) = (handle.0.mailbox.clone(), handle.0.metrics.clone());
            mailbox.push(ToCore::Called { from, urls });
            tokio::select! {
                () = read_stream(stream, from, mailbox.clone(), metrics) => {}
                () = until_removed(&handle, from) => mailbox.push(ToCore::Disconnected(from)),
            }
            Ok(())
        }
    }
}

/// Returns whether `id` has been removed from the cluster. Only a member with a leader can tell: a
/// partitioned member may have a stale membership, and the unknown peer may be its next leader.
fn is_removed(handle: &Handle, id: NodeId) -> bool {
    let members = handle.published().members().clone();
    let known = members.is_empty()
        || members.contains_key(&id)
        || handle.status().consensus.membership.all().contains(&id);
    !known && handle.leader().is_some_and(|leader| leader != id)
}

/// Waits until `id` is removed. Its stream is then closed, because it learns of the removal only by
/// reconnecting.
async fn until_removed(handle: &Handle, id: NodeId) {
    while !is_removed(handle, id) {
        tokio::time::sleep(LOOK_AGAIN).await;
    }
    // Allow time for the removal to reach the peer normally.
    tokio::time::sleep(LOOK_AGAIN).await;
}

async fn read_opening(stream: &mut Stream) -> io::Result<Opening> {
    let mut magic = [0u8; 8];
    stream.read_exact(&mut magic).await?;
    if &magic != MAGIC {
        return Err(io::Error::other("not a peer of this version"));
    }
    read_json(stream).await
}

fn info(handle: &Handle) -> Answer {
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
        return Answer::Fresh;
    }
    let protocol = handle.protocol().to_string();
    let (cluster, id) = (handle.cluster_id(), handle.id().0);
    Answer::Info { cluster, id, protocol, members, knows: KNOWS }
}

/// Readmits a member that lost its disk, as a learner under its new ID. The leader replaces the old
/// ID once the learner is in sync.
async fn rejoin(handle: &Handle, member: PeerInfo) -> Answer {
    let status = handle.status();
    let published = handle.published();
    let twins: Vec<NodeId> = published
        .members()
        .values()
        .filter(|m| m.peer_urls == member.peer_urls && m.id.0 != member.id)
        .map(|m| m.id)
        .collect();
    if twins.is_empty() {
        return Answer::Refused { why: "no member has these peer URLs".into() };
    }
    handle.note_returning(&twins);
    // Learners with these URLs are left over from earlier rejoin attempts.
    let stale = twins.into_iter().filter(|t| status.consensus.membership.learners.contains(t));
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
    match handle.propose(Work::Change(change, commands)).await {
        Ok(_) => Answer::Welcome { passes: true },
        Err(e) => Answer::Refused { why: format!("{e:?}") },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_does_not_keep_the_others_out() {
        let strangers = Rc::new(Strangers::default());
        let at = |n: u8| IpAddr::from([10, 0, 0, n]);
        let mut all: Vec<_> = (0..STRANGERS_OF_ONE).map(|_| strangers.enter(at(1))).collect();
        assert!(all.iter().all(Option::is_some) && strangers.enter(at(1)).is_none());
        assert!(strangers.enter(at(2)).is_some());
        all.pop();
        assert!(strangers.enter(at(1)).is_some());
        drop(all);
        assert!(strangers.0.borrow().is_empty());
    }
}
