//! The cells of a node. The first cell holds the directory of the others, and each of its members
//! belongs to every cell. Each other cell has its own thread, its own journal and state in
//! `cells/NUMBER` under the data directory, and its own connections to the same peer addresses.
//!
//! **Invariant**: a fatal error in any cell stops the node.

use crate::bootstrap::{ClusterState, MemberConfig, launch};
use crate::core_loop::{CoreMessage, MemberFailure};
use crate::handle::{MemberHandle, RequestError};
use crate::peer::transport::query_peer;
use crate::storage::disk::sync_dir;
use crate::storage::identity::member_id;
use crate::wire::{Handshake, HandshakeResponse};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind::{ConnectionReset, UnexpectedEof};
use std::path::{Path, PathBuf};
use std::sync::RwLock;
use std::time::Duration;
use synod_base::{NodeId, Version};
use synod_consensus::{Change, Membership};
use synod_kv_replica::WriteRequest;
use synod_kv_state::{AuthChange, CellInfo, Command, FIRST_CELL, MemberInfo};
use tokio::task::{JoinHandle, JoinSet};

/// The marker file in the directory of a cell that this node was removed from.
const LEFT_MARKER: &str = "left";
/// The polling interval for the cell directory.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of polls between membership reconciliations with the first cell.
const RECONCILE_POLLS: u64 = 10;
const RESTART_DELAY: Duration = Duration::from_secs(1);
const CELL_START_TIMEOUT: Duration = Duration::from_secs(20);
const PEER_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a user change waits for an unresponsive cell. Shorter than etcdctl's timeout.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(4);

/// The members running in this process, by cell number.
pub(crate) struct CellRegistry {
    handles: RwLock<BTreeMap<u32, MemberHandle>>,
    data_dir: PathBuf,
}

impl CellRegistry {
    pub fn new(data_dir: &Path) -> CellRegistry {
        CellRegistry { handles: RwLock::default(), data_dir: data_dir.to_owned() }
    }

    /// Returns whether this node was a member of the cell, even if its data is not open yet. It
    /// must then not appear new to its peers, or they could treat the whole cell as new.
    pub fn was_member(&self, cell: u32) -> bool {
        let dir =
            if cell == FIRST_CELL { self.data_dir.clone() } else { cell_dir(&self.data_dir, cell) };
        dir.join("member.json").exists()
    }

    pub fn get(&self, cell: u32) -> Option<MemberHandle> {
        self.handles.read().unwrap_or_else(|e| e.into_inner()).get(&cell).cloned()
    }

    pub fn all(&self) -> Vec<MemberHandle> {
        self.handles.read().unwrap_or_else(|e| e.into_inner()).values().cloned().collect()
    }

    /// Returns the member with this cluster ID. Falls back to the first cell's member, which
    /// reports its identity to the caller.
    pub fn by_cluster_id(&self, cluster: u64) -> Option<MemberHandle> {
        let handles = self.all();
        handles.iter().find(|h| h.cluster_id() == cluster).or(handles.first()).cloned()
    }

    pub fn register(&self, handle: MemberHandle) {
        self.handles.write().unwrap_or_else(|e| e.into_inner()).insert(handle.cell(), handle);
    }

    fn unregister(&self, cell: u32) -> Option<MemberHandle> {
        self.handles.write().unwrap_or_else(|e| e.into_inner()).remove(&cell)
    }
}

/// Runs a member for each cell in the cell directory until the first cell stops.
pub(crate) async fn supervise_cells(first: MemberHandle, config: MemberConfig) {
    let registry = first.0.registry.clone();
    let mut running: BTreeMap<u32, JoinHandle<()>> = BTreeMap::new();
    let mut quotas = BTreeMap::new();
    let mut polls = 0;
    let mut marked = Version::UNRECORDED;
    while first.0.stopped.borrow().is_none() {
        let cells = first.published().cells().clone();
        for cell in cells.iter() {
            running.entry(cell.number).or_insert_with(|| {
                synod_task::spawn(run_member(first.clone(), config.clone(), cell.clone()))
            });
            if let Some(handle) = registry.get(cell.number)
                && quotas.insert(cell.number, cell.quota_bytes) != Some(cell.quota_bytes)
            {
                handle.0.mailbox.push(CoreMessage::Quota(cell.quota_bytes));
            }
        }
        let removed: Vec<u32> =
            running.keys().copied().filter(|number| cells.get(*number).is_none()).collect();
        for number in removed {
            let task = running.remove(&number);
            // A member that is still starting is not aborted, because its threads already run. It
            // detects the removal itself.
            if let Some(handle) = registry.unregister(number) {
                if let Some(task) = task {
                    task.abort();
                }
                handle.stop();
                let _ = handle.stopped().await;
                remove_cell_data(&config.data_dir, number);
            }
        }
        polls += 1;
        if polls == 1 {
            remove_stale_cell_data(&config.data_dir, |number| {
                cells.get(number).is_none() && cells.was_assigned(number)
            });
        }
        if polls % RECONCILE_POLLS == 0 {
            reconcile_all(&first).await;
        }
        let version = first.cluster_version().version;
        if version > marked {
            // The state refuses an older program too, so the next start may repeat a failed attempt.
            marked = version;
            if let Err(e) = crate::version::mark_directory(&config, version) {
                tracing::warn!(error = %e, "cannot record the cluster's version in member.json");
            }
        }
        crate::sleep_aligned(POLL_INTERVAL).await;
    }
    for handle in registry.all() {
        handle.stop();
    }
}

/// Waits until this node's previous cells are running, so that it does not report ready without
/// them. Gives up after [`CELL_START_TIMEOUT`], because a cell may need its peers first.
pub(crate) async fn wait_for_previous_cells(first: &MemberHandle, config: &MemberConfig) {
    let has_member =
        |number: &u32| cell_dir(&config.data_dir, *number).join("member.json").exists();
    let previous = Vec::from_iter(cell_numbers(&config.data_dir).filter(has_member));
    // After a crash, the directory may lack a cell until the journal has been applied again. Cells
    // removed while this node was down stay listed until it catches up.
    let missing = || {
        let cells = first.published().cells().clone();
        previous.iter().any(|&number| match cells.get(number) {
            Some(_) => first.for_cell(number).is_none(),
            None => !cells.was_assigned(number),
        })
    };
    let all_started = async {
        while missing() {
            tokio::time::sleep(POLL_INTERVAL / 10).await;
        }
    };
    let _ = tokio::time::timeout(CELL_START_TIMEOUT, all_started).await;
}

pub(crate) fn cell_dir(data_dir: &Path, number: u32) -> std::path::PathBuf {
    data_dir.join("cells").join(number.to_string())
}

/// Lists the cells that have a data directory.
fn cell_numbers(data_dir: &Path) -> impl Iterator<Item = u32> + use<> {
    let entries = std::fs::read_dir(data_dir.join("cells")).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Creates a cell's data directory durably.
fn make_dir(dir: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(dir)?;
    let cells = dir.parent().into_iter();
    cells.flat_map(|cells| [Some(cells), cells.parent()]).flatten().try_for_each(sync_dir)
}

/// Records that this node was once a member of the cell, so that it never bootstraps the cell
/// again.
fn mark_left(dir: &Path) -> std::io::Result<()> {
    make_dir(dir)?;
    std::fs::File::create(dir.join(LEFT_MARKER))?.sync_all()?;
    sync_dir(dir)
}

fn remove_cell_data(data_dir: &Path, number: u32) {
    let dir = cell_dir(data_dir, number);
    match std::fs::remove_dir_all(&dir) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
            tracing::warn!(file = %dir.display(), error = %e, "cannot delete the data of a removed cell");
        }
        _ => {}
    }
}

/// Deletes the data of cells that were removed while this node was down.
fn remove_stale_cell_data(data_dir: &Path, is_removed: impl Fn(u32) -> bool) {
    cell_numbers(data_dir)
        .filter(|number| is_removed(*number))
        .for_each(|number| remove_cell_data(data_dir, number));
}

/// Derives another cell's configuration from the first cell's. Only an initial member that still
/// has its disk bootstraps the cell. All others join through the current members.
fn cell_config(first: &MemberHandle, config: &MemberConfig, cell: &CellInfo) -> MemberConfig {
    let left = cell_dir(&config.data_dir, cell.number).join(LEFT_MARKER).exists();
    let is_founder = !left && cell.members.iter().any(|member| member.id == first.id());
    let pairs = |name: &str, urls: &[String]| -> Vec<(String, String)> {
        urls.iter().map(|url| (name.to_owned(), url.clone())).collect()
    };
    let initial = if is_founder {
        cell.members.iter().flat_map(|m| pairs(&m.name, &m.peer_urls)).collect()
    } else {
        let members = first.published().members().clone();
        let peers = members.values().filter(|m| m.id != first.id());
        // Names need not be unique. Only the addresses matter here.
        let peers = peers.flat_map(|m| pairs(&m.id.to_string(), &m.peer_urls));
        peers.chain(pairs(&config.name, &config.peer_urls)).collect()
    };
    let mut limits = config.cell.clone();
    limits.quota_bytes = cell.quota_bytes;
    MemberConfig {
        data_dir: cell_dir(&config.data_dir, cell.number),
        listen_peers: Vec::new(),
        initial_cluster: initial,
        cluster_state: if is_founder { ClusterState::New } else { ClusterState::Existing },
        token: cell_token(first.cluster_id(), cell.number),
        protocol: cell.protocol.parse().ok(),
        cell: limits,
        ..config.clone()
    }
}

pub(crate) fn cell_token(cluster: u64, number: u32) -> String {
    format!("{cluster:x}-cell-{number}")
}

/// Runs one member until its cell is removed.
async fn run_member(first: MemberHandle, node: MemberConfig, mut cell: CellInfo) {
    let number = cell.number;
    let mut last_error = String::new();
    loop {
        match first.published().cells().get(number) {
            Some(now) => cell.clone_from(now),
            None => return remove_cell_data(&node.data_dir, number),
        }
        // Rebuild the configuration on each attempt, because the members may have changed.
        let config = cell_config(&first, &node, &cell);
        if let Err(e) = make_dir(&config.data_dir) {
            let reason =
                format!("cell {}: cannot create {}: {e}", cell.name, config.data_dir.display());
            return first.0.mailbox.push(CoreMessage::Fatal(reason));
        }
        match launch(config, number, first.0.registry.clone()).await {
            Ok(handle) if first.published().cells().get(number).is_none() => {
                first.0.registry.unregister(number);
                handle.stop();
                let _ = handle.stopped().await;
                return remove_cell_data(&node.data_dir, number);
            }
            Ok(handle) => {
                tracing::info!(cell = number, "joined a cell");
                match handle.outcome().await {
                    // This node was removed from the cell. It rejoins as a new member.
                    Err(MemberFailure::Removed) if first.0.stopped.borrow().is_none() => {
                        first.0.registry.unregister(number);
                        remove_cell_data(&node.data_dir, number);
                        if let Err(e) = mark_left(&cell_dir(&node.data_dir, number)) {
                            let reason = format!(
                                "cell {}: cannot record that this node left it: {e}",
                                cell.name
                            );
                            return first.0.mailbox.push(CoreMessage::Fatal(reason));
                        }
                    }
                    Err(failure) => {
                        let reason = format!("cell {}: {}", cell.name, failure.message());
                        return first.0.mailbox.push(CoreMessage::Fatal(reason));
                    }
                    Ok(()) => return,
                }
            }
            Err(e) => {
                let reason = e.to_string();
                if reason != last_error {
                    tracing::warn!(cell = number, error = reason, "cannot join a cell yet");
                    last_error = reason;
                }
            }
        }
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

/// Propagates the users' revision to a cell, so that it rejects requests authorized under older
/// permissions.
async fn sync_auth_revision(
    first: &MemberHandle,
    handle: &MemberHandle,
) -> Result<(), RequestError> {
    let users = first.published().users().clone();
    if users.was_modified() && handle.published().users().revision < users.revision {
        let command = Command::Users(AuthChange::SyncRevision(users.revision)).encode();
        handle.propose(WriteRequest::Command(command)).await?;
    }
    Ok(())
}

/// Reconciles the membership of each cell that this node leads with that of the first cell.
async fn reconcile_all(first: &MemberHandle) {
    for handle in first.0.registry.all() {
        if handle.cell() == FIRST_CELL || !handle.is_leader() {
            continue;
        }
        // The node that changed the users notifies the cells, but it may have crashed first.
        if let Err(e) = sync_auth_revision(first, &handle).await {
            tracing::debug!(cell = handle.cell(), error = ?e, "the cell has not applied all changes to users and roles yet");
        }
        let members = first.published().members().clone();
        let first_membership = first.status().consensus.membership.clone();
        let cell_members = handle.published().members().clone();
        if let Some(moved) = moved_member(&members, &cell_members) {
            let update = WriteRequest::Command(Command::MemberUpdate(moved).encode());
            if let Err(e) = handle.propose(update).await {
                tracing::debug!(cell = handle.cell(), error = ?e, "cannot change the members of a cell");
            }
            continue;
        }
        let membership = handle.status().consensus.membership.clone();
        let token = cell_token(first.cluster_id(), handle.cell());
        let change = next_membership_change(
            &members,
            &first_membership,
            &cell_members,
            &membership,
            |urls| {
                let incarnation = getrandom::u64().unwrap_or_default();
                NodeId(member_id(urls, &token, incarnation))
            },
        );
        let Some((change, commands)) = change else { continue };
        let commands = commands.iter().map(Command::encode).collect();
        // This is refused while a learner is behind. The next poll retries.
        if let Err(e) = handle.propose(WriteRequest::Change(change, commands)).await {
            tracing::debug!(cell = handle.cell(), error = ?e, "cannot change the members of a cell");
        }
    }
}

type Members = BTreeMap<NodeId, MemberInfo>;

fn has_same_urls(a: &MemberInfo, b: &MemberInfo) -> bool {
    BTreeSet::from_iter(&a.peer_urls) == BTreeSet::from_iter(&b.peer_urls)
}

/// Returns a cell's member with the address that its node now has in the first cell. A namesake without
/// its data gains nothing by that: it rejoins as a learner, like any member that has lost its disk.
fn moved_member(first: &Members, cell_members: &Members) -> Option<MemberInfo> {
    let is_among = |all: &Members, one: &MemberInfo| all.values().any(|o| has_same_urls(one, o));
    let mut strays = cell_members.values().filter(|o| !o.name.is_empty() && !is_among(first, o));
    strays.find_map(|old| {
        let new = first.values().find(|m| m.name == old.name && !is_among(cell_members, m))?;
        Some(MemberInfo { peer_urls: new.peer_urls.clone(), ..old.clone() })
    })
}

/// Returns the next change that moves a cell's membership towards the first cell's. Members are
/// matched by address.
fn next_membership_change(
    first: &Members,
    first_membership: &Membership,
    cell_members: &Members,
    membership: &Membership,
    new_id: impl Fn(&[String]) -> NodeId,
) -> Option<(Change, Vec<Command>)> {
    if membership.is_joint() || first.is_empty() {
        return None;
    }
    // A member without a name has not started yet.
    let missing = first
        .values()
        .find(|m| !m.name.is_empty() && !cell_members.values().any(|o| has_same_urls(m, o)));
    if let Some(member) = missing {
        let id = new_id(&member.peer_urls);
        let info = MemberInfo { id, peer_urls: member.peer_urls.clone(), ..MemberInfo::default() };
        let change = Change { add_learners: [id].into(), ..Change::default() };
        return Some((change, vec![Command::MemberSet(info)]));
    }
    // A learner with a voter's addresses is that voter after losing its disk. The cell promotes it
    // automatically.
    let shares_voter_urls = |o: &MemberInfo| {
        cell_members
            .values()
            .any(|twin| membership.is_voter(twin.id) && twin.id != o.id && has_same_urls(twin, o))
    };
    let promoted = cell_members.values().find(|o| {
        membership.learners.contains(&o.id)
            && first.values().any(|m| has_same_urls(m, o) && first_membership.is_voter(m.id))
            && !shares_voter_urls(o)
    });
    if let Some(member) = promoted {
        return Some((Change { promote: [member.id].into(), ..Change::default() }, Vec::new()));
    }
    let removed = cell_members.values().find(|o| !first.values().any(|m| has_same_urls(m, o)))?;
    let id: BTreeSet<NodeId> = [removed.id].into();
    let change = if membership.learners.contains(&removed.id) {
        Change { remove_learners: id, ..Change::default() }
    } else {
        Change { remove: id, ..Change::default() }
    };
    Some((change, vec![Command::MemberRemove(removed.id)]))
}

impl MemberHandle {
    /// Returns the cell's number.
    pub fn cell(&self) -> u32 {
        self.0.cell
    }

    /// Returns this node's member of another cell, if it is running.
    pub fn for_cell(&self, number: u32) -> Option<MemberHandle> {
        self.0.registry.get(number)
    }

    /// Returns this node's members of all cells, starting with the first cell.
    pub fn all_cells(&self) -> Vec<MemberHandle> {
        self.0.registry.all()
    }

    /// Waits until a cell rejects requests authorized under older permissions. Returns `false` on
    /// timeout.
    pub async fn propagate_auth_revision(&self, cell: &CellInfo) -> bool {
        let propagation = async {
            while self.published().cells().get(cell.number).is_some() {
                // If there is no local member yet, the cell is still starting.
                if let Some(handle) = self.for_cell(cell.number)
                    && sync_auth_revision(self, &handle).await.is_ok()
                {
                    return;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(PROPAGATION_TIMEOUT, propagation).await.is_ok()
    }

    /// Waits until the other reachable voters have started a cell, because a client may contact any
    /// of them next.
    pub async fn wait_for_cell_start(&self, cell: u32) {
        let mut waiting = JoinSet::new();
        let membership = self.status().consensus.membership.clone();
        let is_other_voter = |m: &&MemberInfo| m.id != self.id() && membership.is_voter(m.id);
        for member in self.published().members().values().filter(is_other_voter) {
            let urls = member.peer_urls.clone();
            let tls = self.0.tls.clone();
            waiting.spawn(synod_task::boxed(async move {
                let handshake = Handshake::Info { cell };
                for url in &urls {
                    // A peer that is opening the cell's data closes the connection. A peer that is
                    // down does not accept it.
                    let is_starting = |result: &std::io::Result<HandshakeResponse>| match result {
                        Ok(response) => matches!(response, HandshakeResponse::Fresh),
                        Err(e) => matches!(e.kind(), UnexpectedEof | ConnectionReset),
                    };
                    while is_starting(
                        &query_peer(url, &handshake, PEER_REQUEST_TIMEOUT, tls.as_deref()).await,
                    ) {
                        tokio::time::sleep(POLL_INTERVAL / 10).await;
                    }
                }
            }));
        }
        let all_started = async { while waiting.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(PROPAGATION_TIMEOUT, all_started).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, name: &str) -> (NodeId, MemberInfo) {
        let peer_urls = vec![format!("http://{name}:2380")];
        let info =
            MemberInfo { id: NodeId(id), name: name.into(), peer_urls, ..Default::default() };
        (NodeId(id), info)
    }

    #[test]
    fn member_of_a_cell_follows_its_node_to_a_new_address() {
        let (mut first, in_cell): (Members, Members) =
            ([member(1, "a")].into(), [member(11, "a")].into());
        assert_eq!(moved_member(&first, &in_cell), None);
        assert_eq!(moved_member(&[member(2, "b")].into(), &in_cell), None);
        first.values_mut().for_each(|one| one.peer_urls = vec!["new".into()]);
        let moved = moved_member(&first, &in_cell).unwrap();
        assert_eq!((moved.id, moved.peer_urls), (NodeId(11), vec!["new".into()]));
    }

    #[test]
    fn shard_membership_follows_the_main_shard() {
        let first: Members = [member(1, "a"), member(2, "b"), member(3, "c")].into();
        let voters = Membership::of_voters([1, 2, 3].map(NodeId));
        let mut cell_members: Members = [member(11, "a"), member(12, "b"), member(14, "d")].into();
        let mut membership = Membership::of_voters([11, 12, 14].map(NodeId));
        let new = |_: &[String]| NodeId(13);
        let next = |cell_members: &Members, membership: &Membership| {
            next_membership_change(&first, &voters, cell_members, membership, new)
        };
        let (added, _) = next(&cell_members, &membership).expect("c is missing");
        assert_eq!(added.add_learners, [NodeId(13)].into());
        cell_members.extend([member(13, "c")]);
        membership.learners.insert(NodeId(13));
        let (promoted, _) = next(&cell_members, &membership).expect("c is to vote");
        assert_eq!(promoted.promote, [NodeId(13)].into());
        membership.learners.clear();
        membership.voters.insert(NodeId(13));
        let (removed, commands) = next(&cell_members, &membership).expect("d is too many");
        assert_eq!(removed.remove, [NodeId(14)].into());
        assert_eq!(commands, [Command::MemberRemove(NodeId(14))]);
        cell_members.remove(&NodeId(14));
        membership.voters.remove(&NodeId(14));
        assert_eq!(next(&cell_members, &membership).map(|(change, _)| change), None);
        // b returns with an empty disk. It replaces its old replica instead of voting alongside it.
        let (id, twin) = member(15, "b");
        cell_members.insert(id, twin);
        membership.learners.insert(id);
        assert_eq!(next(&cell_members, &membership).map(|(change, _)| change), None);
    }
}
