//! Tasks that an earlier agent of this node has left: it was reloaded, stopped or killed. Each task's folder
//! says what runs there, and the next agent binds the task's grant to its own session.
//!
//! **Invariants**
//! - The folder says so before the task begins, and until its end is written to the cluster.
//! - A grant is moved only if it is still there, so no other place was given to its task meanwhile.

use crate::keeper::{LAST_WORD, SOCKET, WORK};
use crate::keeping::Keeper;
use crate::keys::{self, Key};
use crate::work::run_name;
use crate::{Grant, Job};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::{fs, io};
use synod_client::{Change, Client, Condition, Entry, Error};

/// The file in a task's folder that says what runs there.
const FILE: &str = "run";
/// Grants that are moved in one transaction: a server takes 128 conditions.
const MOVES_MAX: usize = 100;

/// What runs in a folder. Later releases read it.
#[derive(Serialize, Deserialize, Debug)]
pub(crate) struct Begun {
    pub job: Job,
    pub task: u32,
    pub token: i64,
    pub grant: Grant,
    /// Its keeper's process.
    pub keeper: i32,
}

impl Begun {
    pub fn save(&self, folder: &Path) -> io::Result<()> {
        let mut options = fs::File::options();
        // It has the task's variables.
        let options = options.write(true).create(true).truncate(true).mode(0o600);
        io::Write::write_all(&mut options.open(folder.join(FILE))?, &serde_json::to_vec(self)?)
    }
}

/// Removes all from a task's folder but its output.
pub(crate) fn forget(folder: &Path) {
    let _ = fs::remove_dir_all(folder.join(WORK));
    for file in [SOCKET, LAST_WORD, FILE] {
        let _ = fs::remove_file(folder.join(file));
    }
}

/// Tasks with their keepers, by the names of their runs.
pub(crate) type Left = BTreeMap<String, (Begun, Keeper)>;

/// The tasks in a node's folder that run, or whose end nobody has heard of.
pub(crate) fn find(folder: &Path) -> Left {
    let mut left = Left::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let folder = entry.path();
        let Ok(text) = fs::read(folder.join(FILE)) else { continue };
        let begun = serde_json::from_slice::<Begun>(&text).ok();
        match begun.and_then(|begun| Some((Keeper::find(&folder, begun.keeper)?, begun))) {
            Some((keeper, begun)) => {
                left.insert(run_name(&begun.job.name, begun.task, begun.token), (begun, keeper));
            }
            // It is lost with its grant's session.
            None => forget(&folder),
        }
    }
    left
}

/// The grants of these runs among the keys: by run, key and entry.
pub(crate) fn grants_of<'a>(
    entries: &'a BTreeMap<Bytes, Entry>,
    node: &'a str,
    runs: &'a BTreeSet<String>,
) -> impl Iterator<Item = (String, String, &'a Entry)> {
    entries.iter().filter_map(move |(key, entry)| {
        let Key::Grant(at, job, task) = keys::parse(key)? else { return None };
        let run = run_name(&job, task, entry.created);
        (at == node && runs.contains(&run)).then(|| (run, keys::grant(node, &job, task), entry))
    })
}

/// Binds a grant to another session. Its token stays the same.
pub(crate) fn moved(key: String, grant: &Entry, session: i64) -> (Condition, Change) {
    let same = Condition::Modified(key.clone(), grant.modified);
    (same, Change::Put(key, grant.value.clone(), session))
}

/// Binds the grants of these runs to a session. Gives those that still have one, each with the session that
/// it had.
pub(crate) async fn take_over(
    client: &Client,
    node: &str,
    runs: &BTreeSet<String>,
    session: i64,
) -> Result<BTreeMap<String, i64>, Error> {
    let mut before = BTreeMap::new();
    if runs.is_empty() {
        return Ok(before);
    }
    loop {
        let (_, entries) = client.read_all(&keys::grants(node)).await?;
        let (mut granted, mut moves) = (BTreeMap::new(), Vec::new());
        for (run, key, grant) in grants_of(&entries, node, runs) {
            granted.insert(run.clone(), *before.entry(run).or_insert(grant.session));
            moves.extend((grant.session != session).then(|| moved(key, grant, session)));
        }
        if moves.is_empty() {
            return Ok(granted);
        }
        let (conditions, changes) = moves.into_iter().take(MOVES_MAX).unzip();
        client.write_if(conditions, changes, None).await?;
    }
}
