//! The cells of a node. The first one holds the directory of the others, and every member of it
//! is a member of each: with a thread, a journal and a state of its own in `cells/NUMBER` below
//! the data directory, and connections of its own to the same peer addresses.
//!
//! **Invariant**: a cell that cannot go on without breaking a promise stops the node, as the
//! first one does.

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

/// In the folder of a cell that this node was removed from.
const LEFT: &str = "left";
/// Between two looks at the directory.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Looks between two comparisons of a cell's members with the first one's.
const ALIGN_EVERY: u64 = 10;
/// Looks between two questions to members that have not said yet what they know.
const GET_TO_KNOW_EVERY: u64 = 100;
const START_AGAIN: Duration = Duration::from_secs(1);
const BACK_WITHIN: Duration = Duration::from_secs(20);
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a change of users waits for a cell that does not answer: less than etcdctl does.
const TOLD_WITHIN: Duration = Duration::from_secs(4);
/// What members of this version know. One that does not know a command would stop at it.
pub(crate) const KNOWS: u32 = KNOWS_SEALING;
/// From here on they know commands for several cells.
const KNOWS_CELLS: u32 = 3;
/// And from here on those for ZooKeeper's tree, with containers.
const KNOWS_ZNODES: u32 = 5;
/// From here on they open sealed secrets.
const KNOWS_SEALING: u32 = 6;

/// The members that this process is, by the number of their cell.
pub(crate) struct Seats {
    all: RwLock<BTreeMap<u32, Handle>>,
    data: PathBuf,
    /// What other members said that they know (see [`KNOWS`]): their versions only grow.
    levels: Mutex<BTreeMap<NodeId, u32>>,
}

impl Seats {
    pub fn new(data: &Path) -> Seats {
        Seats { all: RwLock::default(), data: data.to_owned(), levels: Mutex::default() }
    }

    /// Whether this node was a member of the cell, though it may have yet to open its data: then
    /// it must not seem to be new to others, who would take the whole cell for new.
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

    /// The member of that cluster; else the first cell's, which tells the caller who it is.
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

/// Takes part in the cells that the directory names, as long as the first one runs.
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
            // One that is starting finds out by itself: its threads run already.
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

/// Until the members that this node was before are there again, so that it is not called ready
/// without them; but no longer than [`BACK_WITHIN`], as one may need its peers first.
pub(crate) async fn until_back(first: &Handle, config: &Config) {
    let was = |number: u32| dir_of(&config.data_dir, number).join("member.json").exists();
    // Those that went while it was away are known for as long as it has not heard of that.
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

/// Makes the folder of a cell's data, for good.
fn make_dir(dir: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(dir)?;
    let cells = dir.parent().into_iter();
    cells.flat_map(|cells| [Some(cells), cells.parent()]).flatten().try_for_each(sync_dir)
}

/// Remembers that this node was a member of the cell once: it must never found it anew.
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

/// Removes what cells left that went while this node was away.
fn remove_old(data: &Path, is_gone: impl Fn(u32) -> bool) {
    let Ok(entries) = std::fs::read_dir(data.join("cells")) else { return };
    let numbers = entries.flatten().filter_map(|e| e.file_name().to_str()?.parse().ok());
    numbers.filter(|number| is_gone(*number)).for_each(|number| remove(data, number));
}

/// Settings of a member of another cell, from those of the first one's. Only a first member that
/// has not lost its disk since founds it; all others ask those who are in it now.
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
            // Names may repeat; here only addresses count.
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

/// Runs one member until its cell goes.
async fn take_part(first: Handle, node: Config, mut cell: CellInfo) {
    let (number, mut said) = (cell.number, String::new());
    loop {
        match first.published().cells().get(number) {
            Some(now) => cell.clone_from(now),
            None => return remove(&node.data_dir, number),
        }
        // The members that can be asked may change while nobody answers.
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
                    // Its addresses changed, say: it comes back as a new member.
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

/// Has a cell refuse what was allowed before the users were as this node knows them.
async fn tell_of_users(first: &Handle, handle: &Handle) -> Result<(), RequestError> {
    let users = first.published().users().clone();
    if users.were_changed() && handle.published().users().revision < users.revision {
        let follow = Command::Users(UsersChange::Follow(users.revision)).encode();
        handle.propose(Work::Command(follow)).await?;
    }
    Ok(())
}

/// The leader of each cell lets in and out whom the first cell did.
async fn align_all(first: &Handle) {
    for handle in first.0.seats.all() {
        if handle.cell() == FIRST_CELL || !handle.leads() {
            continue;
        }
        // Whoever has changed them tells the cells himself, unless he dies.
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
        // Refused as long as a learner is behind: the next look tries again.
        if let Err(e) = handle.propose(Work::Change(change, commands)).await {
            tracing::debug!(cell = handle.cell(), error = ?e, "its members stay as they are");
        }
    }
}

type Members = BTreeMap<NodeId, MemberInfo>;

/// The next change that makes a cell's members those of the first cell. Addresses tell who is
/// who: a machine that takes another's name is another member.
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
    // One without a name has yet to start.
    let missing = first.values().find(|m| !m.name.is_empty() && !own.values().any(|o| same(m, o)));
    if let Some(member) = missing {
        let id = new_id(&member.peer_urls);
        let info = MemberInfo { id, peer_urls: member.peer_urls.clone(), ..MemberInfo::default() };
        let change = Change { add_learners: [id].into(), ..Change::default() };
        return Some((change, vec![Command::MemberSet(info)]));
    }
    // A learner at a voter's addresses is that voter without its disk: the cell lets it take its
    // place by itself.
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
    /// The number of its cell.
    pub fn cell(&self) -> u32 {
        self.0.cell
    }

    /// The member that this node is in another cell, if it runs.
    pub fn of_cell(&self, number: u32) -> Option<Handle> {
        self.0.seats.get(number)
    }

    /// The members that this node is, the first cell's first.
    pub fn of_all_cells(&self) -> Vec<Handle> {
        self.0.seats.all()
    }

    /// Returns when a cell refuses what was allowed before the users were as they are now; `false`: it
    /// has not said so in time.
    pub async fn tell_cell_of_users(&self, cell: &CellInfo) -> bool {
        let telling = async {
            while self.published().cells().get(cell.number).is_some() {
                // Without a member here it is starting.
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

    /// Returns when the other members that answer have begun with a cell: a client may ask any of them next.
    pub async fn until_begun(&self, cell: u32) {
        let mut waiting = JoinSet::new();
        let membership = self.status().consensus.membership.clone();
        let others = |m: &&MemberInfo| m.id != self.id() && membership.is_voter(m.id);
        for member in self.published().members().values().filter(others) {
            let (urls, tls) = (member.peer_urls.clone(), self.0.tls.clone());
            waiting.spawn(async move {
                let opening = Opening::Info { cell };
                for url in &urls {
                    // One that opens the cell's data hangs up; one that is gone does not even take the call.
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

    /// The members that may not know users and several cells: one that does not would stop at the first
    /// command about them. Whoever has said once that he does is not asked again.
    pub async fn behind(&self) -> Vec<Behind> {
        self.below(KNOWS_CELLS).await
    }

    /// The same of ZooKeeper's tree.
    pub async fn behind_on_znodes(&self) -> Vec<Behind> {
        self.below(KNOWS_ZNODES).await
    }

    /// The members that may not be able to open sealed secrets.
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
                // One that was added and has never started has no name.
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

/// A member that is not known to understand what this one does.
#[derive(Clone, Debug)]
pub struct Behind {
    /// Its name.
    pub member: String,
    /// What it said, or why it did not answer.
    pub why: String,
    /// It runs an older version; otherwise nobody knows.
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
