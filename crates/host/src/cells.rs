//! The cells of a node. The first cell holds the directory of the others, and each of its members
//! belongs to every cell. Each other cell has its own thread, its own journal and state in
//! `cells/NUMBER` under the data directory, and its own connections to the same peer addresses.
//!
//! **Invariant**: a fatal error in any cell stops the node.

use crate::bootstrap::{ClusterState, Config, launch};
use crate::core_loop::{REMOVED, ToCore};
use crate::disk::sync_dir;
use crate::handle::{Handle, RequestError};
use crate::identity::member_id;
use crate::transport::ask;
use crate::wire::{Answer, Opening};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind::{ConnectionReset, UnexpectedEof};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError, RwLock};
use std::time::Duration;
use synod_base::NodeId;
use synod_cell::Work;
use synod_consensus::{Change, Membership};
use synod_mvcc::{CellInfo, Command, FIRST_CELL, MemberInfo, UsersChange};
use tokio::task::{JoinHandle, JoinSet};

/// The marker file in the directory of a cell that this node was removed from.
const LEFT: &str = "left";
/// The polling interval for the cell directory.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// The number of polls between membership reconciliations with the first cell.
const ALIGN_EVERY: u64 = 10;
/// The number of polls between queries to members whose feature level is unknown.
const GET_TO_KNOW_EVERY: u64 = 100;
const START_AGAIN: Duration = Duration::from_secs(1);
const BACK_WITHIN: Duration = Duration::from_secs(20);
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a user change waits for an unresponsive cell. Shorter than etcdctl's timeout.
const TOLD_WITHIN: Duration = Duration::from_secs(4);
/// This version's feature level. A member stops if it encounters an unknown command.
pub(crate) const KNOWS: u32 = KNOWS_SEALING;
/// The feature level that adds commands for multiple cells.
const KNOWS_CELLS: u32 = 3;
/// The feature level that adds ZooKeeper znodes, including containers.
const KNOWS_ZNODES: u32 = 5;
/// The feature level that adds sealed secrets.
const KNOWS_SEALING: u32 = 6;

/// The members running in this process, by cell number.
pub(crate) struct Seats {
    all: RwLock<BTreeMap<u32, Handle>>,
    data: PathBuf,
    /// The feature levels that other members reported (see [`KNOWS`]). Levels never decrease.
    levels: Mutex<BTreeMap<NodeId, u32>>,
}

impl Seats {
    pub fn new(data: &Path) -> Seats {
        Seats { all: RwLock::default(), data: data.to_owned(), levels: Mutex::default() }
    }

    /// Returns whether this node was a member of the cell, even if its data is not open yet. It
    /// must then not appear new to its peers, or they could treat the whole cell as new.
    pub fn was_in(&self, cell: u32) -> bool {
        let dir = if cell == FIRST_CELL { self.data.clone() } else { dir_of(&self.data, cell) };
        dir.join("member.json").exists()
    }

    pub fn get(&self, cell: u32) -> Option<Handle> {
        self.all.read().unwrap_or_else(|e| e.into_inner()).get(&cell).cloned()
    }

    pub fn all(&self) -> Vec<Handle> {
        self.all.read().unwrap_or_else(|e| e.into_inner()).values().cloned().collect()
    }

    /// Returns the member of that cluster, or else the first cell's member, which reports its
    /// identity to the caller.
    pub fn of_cluster(&self, cluster: u64) -> Option<Handle> {
        let all = self.all();
        all.iter().find(|h| h.cluster_id() == cluster).or(all.first()).cloned()
    }

    pub fn enter(&self, handle: Handle) {
        self.all.write().unwrap_or_else(|e| e.into_inner()).insert(handle.cell(), handle);
    }

    fn leave(&self, cell: u32) -> Option<Handle> {
        self.all.write().unwrap_or_else(|e| e.into_inner()).remove(&cell)
    }
}

/// Runs a member for each cell in the cell directory until the first cell stops.
pub(crate) async fn follow(first: Handle, config: Config) {
    let seats = first.0.seats.clone();
    let mut running: BTreeMap<u32, JoinHandle<()>> = BTreeMap::new();
    let mut quotas = BTreeMap::new();
    let mut looks = 0;
    while first.0.stopped.borrow().is_none() {
        let cells = first.published().cells().clone();
        for cell in cells.iter() {
            running.entry(cell.number).or_insert_with(|| {
                tokio::spawn(take_part(first.clone(), config.clone(), cell.clone()))
            });
            if let Some(handle) = seats.get(cell.number)
                && quotas.insert(cell.number, cell.quota_bytes) != Some(cell.quota_bytes)
            {
                handle.0.mailbox.push(ToCore::Quota(cell.quota_bytes));
            }
        }
        let gone: Vec<u32> =
            running.keys().copied().filter(|number| cells.get(*number).is_none()).collect();
        for number in gone {
            let task = running.remove(&number);
            // A member that is still starting is not aborted, because its threads already run. It
            // detects the removal itself.
            if let Some(handle) = seats.leave(number) {
                if let Some(task) = task {
                    task.abort();
                }
                handle.stop();
                let _ = handle.stopped().await;
                remove(&config.data_dir, number);
            }
        }
        looks += 1;
        if looks == 1 {
            remove_old(&config.data_dir, |number| {
                cells.get(number).is_none() && cells.was_given(number)
            });
        }
        if looks % ALIGN_EVERY == 0 {
            align_all(&first).await;
        }
        if looks % GET_TO_KNOW_EVERY == 0 {
            let first = first.clone();
            tokio::spawn(async move { first.behind().await });
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    for handle in seats.all() {
        handle.stop();
    }
}

/// Waits until this node's previous cells are running, so that it does not report ready without
/// them. Gives up after [`BACK_WITHIN`], because a cell may need its peers first.
pub(crate) async fn until_back(first: &Handle, config: &Config) {
    let was = |number: u32| dir_of(&config.data_dir, number).join("member.json").exists();
    // Cells removed while this node was down stay listed until it catches up.
    let missing = || {
        let cells = first.published().cells().clone();
        cells.iter().any(|cell| was(cell.number) && first.of_cell(cell.number).is_none())
    };
    let all = async {
        while missing() {
            tokio::time::sleep(LOOK_EVERY / 10).await;
        }
    };
    let _ = tokio::time::timeout(BACK_WITHIN, all).await;
}

fn dir_of(data: &Path, number: u32) -> std::path::PathBuf {
    data.join("cells").join(number.to_string())
}

/// Creates a cell's data directory durably.
fn make_dir(dir: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(dir)?;
    let cells = dir.parent().into_iter();
    cells.flat_map(|cells| [Some(cells), cells.parent()]).flatten().try_for_each(sync_dir)
}

/// Records that this node was once a member of the cell, so that it never bootstraps the cell
/// again.
fn note_left(dir: &Path) -> std::io::Result<()> {
    make_dir(dir)?;
    std::fs::File::create(dir.join(LEFT))?.sync_all()?;
    sync_dir(dir)
}

fn remove(data: &Path, number: u32) {
    let dir = dir_of(data, number);
    match std::fs::remove_dir_all(&dir) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
            tracing::warn!(file = %dir.display(), error = %e, "a removed cell's data stay");
        }
        _ => {}
    }
}

/// Deletes the data of cells that were removed while this node was down.
fn remove_old(data: &Path, is_gone: impl Fn(u32) -> bool) {
    let Ok(entries) = std::fs::read_dir(data.join("cells")) else { return };
    let numbers = entries.flatten().filter_map(|e| e.file_name().to_str()?.parse().ok());
    numbers.filter(|number| is_gone(*number)).for_each(|number| remove(data, number));
}

/// Derives another cell's configuration from the first cell's. Only an initial member that still
/// has its disk bootstraps the cell. All others join through the current members.
fn config_of(first: &Handle, config: &Config, cell: &CellInfo) -> Config {
    let left = dir_of(&config.data_dir, cell.number).join(LEFT).exists();
    let founds = !left && cell.members.iter().any(|member| member.id == first.id());
    let pairs = |name: &str, urls: &[String]| -> Vec<(String, String)> {
        urls.iter().map(|url| (name.to_owned(), url.clone())).collect()
    };
    let initial = match founds {
        true => cell.members.iter().flat_map(|m| pairs(&m.name, &m.peer_urls)).collect(),
        false => {
            let members = first.published().members().clone();
            let others = members.values().filter(|m| m.id != first.id());
            // Names need not be unique. Only the addresses matter here.
            let others = others.flat_map(|m| pairs(&m.id.to_string(), &m.peer_urls));
            others.chain(pairs(&config.name, &config.peer_urls)).collect()
        }
    };
    let mut limits = config.cell.clone();
    limits.quota_bytes = cell.quota_bytes;
    Config {
        data_dir: dir_of(&config.data_dir, cell.number),
        listen_peers: Vec::new(),
        initial_cluster: initial,
        cluster_state: if founds { ClusterState::New } else { ClusterState::Existing },
        token: token_of(first.cluster_id(), cell.number),
        protocol: cell.protocol.parse().ok(),
        cell: limits,
        ..config.clone()
    }
}

pub(crate) fn token_of(cluster: u64, number: u32) -> String {
    format!("{cluster:x}-cell-{number}")
}

/// Runs one member until its cell is removed.
async fn take_part(first: Handle, node: Config, mut cell: CellInfo) {
    let (number, mut said) = (cell.number, String::new());
    loop {
        match first.published().cells().get(number) {
            Some(now) => cell.clone_from(now),
            None => return remove(&node.data_dir, number),
        }
        // Rebuild the configuration on each attempt, because the members may have changed.
        let config = config_of(&first, &node, &cell);
        if let Err(e) = make_dir(&config.data_dir) {
            let why = format!("cell {}: cannot make {}: {e}", cell.name, config.data_dir.display());
            return first.0.mailbox.push(ToCore::Fatal(why));
        }
        match launch(config, number, first.0.seats.clone()).await {
            Ok(handle) if first.published().cells().get(number).is_none() => {
                first.0.seats.leave(number);
                handle.stop();
                let _ = handle.stopped().await;
                return remove(&node.data_dir, number);
            }
            Ok(handle) => {
                tracing::info!(cell = number, "takes part in a cell");
                match handle.stopped().await {
                    // For example, its addresses changed. It rejoins as a new member.
                    Err(why) if why == REMOVED && first.0.stopped.borrow().is_none() => {
                        first.0.seats.leave(number);
                        remove(&node.data_dir, number);
                        if let Err(e) = note_left(&dir_of(&node.data_dir, number)) {
                            let why =
                                format!("cell {}: cannot note that it was left: {e}", cell.name);
                            return first.0.mailbox.push(ToCore::Fatal(why));
                        }
                    }
                    Err(why) => {
                        let why = format!("cell {}: {why}", cell.name);
                        return first.0.mailbox.push(ToCore::Fatal(why));
                    }
                    Ok(()) => return,
                }
            }
            Err(e) => {
                let why = e.to_string();
                if why != said {
                    tracing::warn!(cell = number, error = why, "cannot take part in a cell yet");
                    said = why;
                }
            }
        }
        tokio::time::sleep(START_AGAIN).await;
    }
}

/// Propagates the users' revision to a cell, so that it rejects requests authorized under older
/// permissions.
async fn tell_of_users(first: &Handle, handle: &Handle) -> Result<(), RequestError> {
    let users = first.published().users().clone();
    if users.were_changed() && handle.published().users().revision < users.revision {
        let follow = Command::Users(UsersChange::Follow(users.revision)).encode();
        handle.propose(Work::Command(follow)).await?;
    }
    Ok(())
}

/// Reconciles the membership of each cell that this node leads with that of the first cell.
async fn align_all(first: &Handle) {
    for handle in first.0.seats.all() {
        if handle.cell() == FIRST_CELL || !handle.leads() {
            continue;
        }
        // The node that changed the users notifies the cells, but it may have crashed first.
        if let Err(e) = tell_of_users(first, &handle).await {
            tracing::debug!(cell = handle.cell(), error = ?e, "it has not heard of all users yet");
        }
        let members = first.published().members().clone();
        let theirs = first.status().consensus.membership.clone();
        let own = handle.published().members().clone();
        let membership = handle.status().consensus.membership.clone();
        let token = token_of(first.cluster_id(), handle.cell());
        let change = align(&members, &theirs, &own, &membership, |urls| {
            let life = getrandom::u64().unwrap_or_default();
            NodeId(member_id(urls, &token, life))
        });
        let Some((change, commands)) = change else { continue };
        let commands = commands.iter().map(Command::encode).collect();
        // This is refused while a learner is behind. The next poll retries.
        if let Err(e) = handle.propose(Work::Change(change, commands)).await {
            tracing::debug!(cell = handle.cell(), error = ?e, "its members stay as they are");
        }
    }
}

type Members = BTreeMap<NodeId, MemberInfo>;

/// Returns the next change that moves a cell's membership towards the first cell's. Members are
/// matched by address, so a machine that reuses a name is a different member.
fn align(
    first: &Members,
    first_membership: &Membership,
    own: &Members,
    membership: &Membership,
    new_id: impl Fn(&[String]) -> NodeId,
) -> Option<(Change, Vec<Command>)> {
    if membership.is_joint() || first.is_empty() {
        return None;
    }
    let same = |a: &MemberInfo, b: &MemberInfo| {
        BTreeSet::from_iter(&a.peer_urls) == BTreeSet::from_iter(&b.peer_urls)
    };
    // A member without a name has not started yet.
    let missing = first.values().find(|m| !m.name.is_empty() && !own.values().any(|o| same(m, o)));
    if let Some(member) = missing {
        let id = new_id(&member.peer_urls);
        let info = MemberInfo { id, peer_urls: member.peer_urls.clone(), ..MemberInfo::default() };
        let change = Change { add_learners: [id].into(), ..Change::default() };
        return Some((change, vec![Command::MemberSet(info)]));
    }
    // A learner with a voter's addresses is that voter after losing its disk. The cell promotes it
    // automatically.
    let has_twin = |o: &MemberInfo| {
        own.values().any(|twin| membership.is_voter(twin.id) && twin.id != o.id && same(twin, o))
    };
    let promoted = own.values().find(|o| {
        membership.learners.contains(&o.id)
            && first.values().any(|m| same(m, o) && first_membership.is_voter(m.id))
            && !has_twin(o)
    });
    if let Some(member) = promoted {
        return Some((Change { promote: [member.id].into(), ..Change::default() }, Vec::new()));
    }
    let gone = own.values().find(|o| !first.values().any(|m| same(m, o)))?;
    let id: BTreeSet<NodeId> = [gone.id].into();
    let change = match membership.learners.contains(&gone.id) {
        true => Change { remove_learners: id, ..Change::default() },
        false => Change { remove: id, ..Change::default() },
    };
    Some((change, vec![Command::MemberRemove(gone.id)]))
}

impl Handle {
    /// Returns the cell's number.
    pub fn cell(&self) -> u32 {
        self.0.cell
    }

    /// Returns this node's member of another cell, if it is running.
    pub fn of_cell(&self, number: u32) -> Option<Handle> {
        self.0.seats.get(number)
    }

    /// Returns this node's members of all cells, starting with the first cell.
    pub fn of_all_cells(&self) -> Vec<Handle> {
        self.0.seats.all()
    }

    /// Waits until a cell rejects requests authorized under older permissions. Returns `false` on
    /// timeout.
    pub async fn tell_cell_of_users(&self, cell: &CellInfo) -> bool {
        let telling = async {
            while self.published().cells().get(cell.number).is_some() {
                // If there is no local member yet, the cell is still starting.
                if let Some(handle) = self.of_cell(cell.number)
                    && tell_of_users(self, &handle).await.is_ok()
                {
                    return;
                }
                tokio::time::sleep(LOOK_EVERY).await;
            }
        };
        tokio::time::timeout(TOLD_WITHIN, telling).await.is_ok()
    }

    /// Waits until the other reachable voters have started a cell, because a client may contact any
    /// of them next.
    pub async fn until_begun(&self, cell: u32) {
        let mut waiting = JoinSet::new();
        let membership = self.status().consensus.membership.clone();
        let others = |m: &&MemberInfo| m.id != self.id() && membership.is_voter(m.id);
        for member in self.published().members().values().filter(others) {
            let (urls, tls) = (member.peer_urls.clone(), self.0.tls.clone());
            waiting.spawn(async move {
                let opening = Opening::Info { cell };
                for url in &urls {
                    // A peer that is opening the cell's data closes the connection. A peer that is
                    // down does not accept it.
                    let begins = |asked: &std::io::Result<Answer>| match asked {
                        Ok(answer) => matches!(answer, Answer::Fresh),
                        Err(e) => matches!(e.kind(), UnexpectedEof | ConnectionReset),
                    };
                    while begins(&ask(url, &opening, ASK_TIMEOUT, tls.as_deref()).await) {
                        tokio::time::sleep(LOOK_EVERY / 10).await;
                    }
                }
            });
        }
        let all = async { while waiting.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(TOLD_WITHIN, all).await;
    }

    /// Returns the members that may not support users and multiple cells, and would stop at the
    /// first such command. Positive responses are cached.
    pub async fn behind(&self) -> Vec<Behind> {
        self.below(KNOWS_CELLS).await
    }

    /// Returns the members that may not support ZooKeeper znodes.
    pub async fn behind_on_znodes(&self) -> Vec<Behind> {
        self.below(KNOWS_ZNODES).await
    }

    /// Returns the members that may not support sealed secrets.
    pub async fn behind_on_sealing(&self) -> Vec<Behind> {
        self.below(KNOWS_SEALING).await
    }

    async fn below(&self, needed: u32) -> Vec<Behind> {
        let mut all = Vec::new();
        for member in self.published().members().values().filter(|m| m.id != self.id()) {
            let levels = || self.0.seats.levels.lock().unwrap_or_else(PoisonError::into_inner);
            if levels().get(&member.id).is_some_and(|level| *level >= needed) {
                continue;
            }
            let mut behind = Behind {
                // A member that was added but never started has no name.
                member: [&member.name, &member.peer_urls.join(",")]
                    .into_iter()
                    .find(|name| !name.is_empty())
                    .cloned()
                    .unwrap_or_default(),
                why: "it has no address".into(),
                is_old: false,
            };
            let mut knows = false;
            for url in &member.peer_urls {
                let tls = self.0.tls.as_deref();
                match ask(url, &Opening::Info { cell: 0 }, ASK_TIMEOUT, tls).await {
                    Ok(Answer::Info { knows: level, .. }) => {
                        knows = level >= needed;
                        levels().insert(member.id, level);
                        behind.why = "its version is too old for that: upgrade it first".into();
                        behind.is_old = true;
                    }
                    Ok(_) => behind.why = "it has not joined yet".into(),
                    Err(e) => behind.why = e.to_string(),
                }
            }
            if !knows {
                all.push(behind);
            }
        }
        all
    }
}

/// A member that is not known to support a feature.
#[derive(Clone, Debug)]
pub struct Behind {
    /// The member's name.
    pub member: String,
    /// Its response, or the reason why it did not respond.
    pub why: String,
    /// Whether it is confirmed to run an older version. Otherwise its version is unknown.
    pub is_old: bool,
}

impl std::fmt::Display for Behind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "member {}: {}", self.member, self.why)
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
    fn a_cell_follows_the_members_of_the_first() {
        let first: Members = [member(1, "a"), member(2, "b"), member(3, "c")].into();
        let voters = Membership::of_voters([1, 2, 3].map(NodeId));
        let mut own: Members = [member(11, "a"), member(12, "b"), member(14, "d")].into();
        let mut membership = Membership::of_voters([11, 12, 14].map(NodeId));
        let new = |_: &[String]| NodeId(13);
        let next =
            |own: &Members, membership: &Membership| align(&first, &voters, own, membership, new);
        let (added, _) = next(&own, &membership).expect("c is missing");
        assert_eq!(added.add_learners, [NodeId(13)].into());
        own.extend([member(13, "c")]);
        membership.learners.insert(NodeId(13));
        let (promoted, _) = next(&own, &membership).expect("c is to vote");
        assert_eq!(promoted.promote, [NodeId(13)].into());
        membership.learners.clear();
        membership.voters.insert(NodeId(13));
        let (removed, commands) = next(&own, &membership).expect("d is too many");
        assert_eq!(removed.remove, [NodeId(14)].into());
        assert_eq!(commands, [Command::MemberRemove(NodeId(14))]);
        own.remove(&NodeId(14));
        membership.voters.remove(&NodeId(14));
        assert_eq!(next(&own, &membership).map(|(change, _)| change), None);
        // b comes back without its disk: its old self is replaced, not joined by it.
        let (id, twin) = member(15, "b");
        own.insert(id, twin);
        membership.learners.insert(id);
        assert_eq!(next(&own, &membership).map(|(change, _)| change), None);
    }
}
