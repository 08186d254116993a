//! Restores a data directory from a snapshot.

use crate::bootstrap::StartError;
use crate::cells::cell_token;
use crate::storage::disk::{sync_dir, write_atomically};
use crate::storage::identity::{MemberIdentity, has_journal, initial_members};
use crate::storage::restore_editor::StateEditor;
use bytes::Bytes;
use std::path::{Path, PathBuf};
use synod_base::NodeId;
use synod_consensus::Protocol;
use synod_kv_state::{CellInfo, CellsChange, Command, FIRST_CELL, InitialMember, StoreBatch};
use synod_kv_state::{MemberInfo, Space, StateLimits, StateMachine, Store, StoreError};
use synod_kv_state::{TwoPhaseStep, TxnId};
use synod_kv_store::{DiskOptions, DiskStore, DiskView};

/// The directory with the other cells' data, and its name while a restore fills it.
const CELLS_DIR: &str = "cells";
const CELLS_STAGING_DIR: &str = "cells.restoring";
/// The marker file of an unfinished restore. It proves that the restore wrote the state in its
/// directory.
const RESTORE_MARKER: &str = "restoring";

/// Returns whether the directory holds an unfinished restore. Writing `member.json` is the last
/// step.
pub(crate) fn is_half_restored(dir: &Path) -> bool {
    dir.join("state").exists() && !dir.join("member.json").exists() && !has_journal(dir)
}

/// A data directory being restored.
pub struct RestoreTarget {
    dir: PathBuf,
    store: DiskStore,
    /// Whether writes still go to the staging area, which cannot be read.
    is_staging: bool,
    name: String,
    initial_cluster: Vec<(String, String)>,
    token: String,
    protocol: Protocol,
}

fn with_context<E: std::fmt::Display>(context: &str) -> impl FnOnce(E) -> StartError {
    let context = context.to_owned();
    move |e| StartError(format!("{context}: {e}"))
}

impl RestoreTarget {
    /// Starts restoring a data directory for the member `name` of a new cluster.
    pub fn create(
        dir: &Path,
        name: &str,
        initial_cluster: &[(String, String)],
        token: &str,
        protocol: Protocol,
    ) -> Result<RestoreTarget, StartError> {
        if dir.join("member.json").exists() || has_journal(dir) {
            let message =
                format!("{} already holds a node's data: choose another directory", dir.display());
            return Err(StartError(message));
        }
        if std::fs::read_dir(dir.join(CELLS_DIR)).is_ok_and(|mut cells| cells.next().is_some()) {
            let cells = dir.join(CELLS_DIR);
            return Err(StartError(format!(
                "{} contains data of other cells: move it elsewhere",
                cells.display()
            )));
        }
        if dir.join(CELLS_STAGING_DIR).exists() {
            std::fs::remove_dir_all(dir.join(CELLS_STAGING_DIR))
                .map_err(with_context("cannot remove the leftovers of an earlier restore"))?;
        }
        if is_half_restored(dir) {
            if !dir.join(RESTORE_MARKER).exists() {
                let state = dir.join("state");
                return Err(StartError(format!(
                    "{} already contains data: move it elsewhere",
                    state.display()
                )));
            }
            std::fs::remove_dir_all(dir.join("state"))
                .map_err(with_context("cannot remove the leftovers of an earlier restore"))?;
        }
        MemberIdentity::for_initial_member(
            name,
            &initial_members(initial_cluster, token),
            token,
            protocol,
        )?;
        std::fs::create_dir_all(dir).map_err(with_context("cannot create the data directory"))?;
        write_atomically(&dir.join(RESTORE_MARKER), b"")
            .map_err(with_context("cannot begin the restore"))?;
        let mut store = DiskStore::open(dir.join("state"), DiskOptions::default())
            .map_err(with_context("cannot create the state store"))?;
        store.stage_begin().map_err(with_context("cannot import the snapshot"))?;
        let dir = dir.to_owned();
        let name = name.to_owned();
        let token = token.to_owned();
        let initial_cluster = initial_cluster.to_vec();
        Ok(RestoreTarget { dir, store, is_staging: true, name, initial_cluster, token, protocol })
    }

    /// Returns a directory for temporary files. If this restore is killed, the next one empties it.
    pub fn scratch_dir(&self) -> PathBuf {
        self.dir.join("state")
    }

    /// Adds a batch of the snapshot's key-value pairs.
    pub fn put(&mut self, pairs: Vec<(Space, Bytes, Bytes)>) -> Result<(), StartError> {
        if self.is_staging {
            return self.store.stage_put(pairs).map_err(with_context("cannot import the snapshot"));
        }
        let ops = pairs.into_iter().map(|(space, key, value)| (space, key, Some(value))).collect();
        self.change(|_| Ok(StoreBatch { ops }))
    }

    /// Applies the batch that `change` computes from the data restored so far.
    pub fn change(
        &mut self,
        change: impl FnOnce(&DiskView) -> Result<StoreBatch, StoreError>,
    ) -> Result<(), StartError> {
        self.end_staging()?;
        let batch = change(&self.store.view()).map_err(with_context("cannot read the state"))?;
        self.store.commit(batch).map_err(with_context("cannot import the snapshot"))
    }

    fn end_staging(&mut self) -> Result<(), StartError> {
        if std::mem::take(&mut self.is_staging) {
            self.store.stage_swap().map_err(with_context("cannot finalize the restored state"))
        } else {
            Ok(())
        }
    }

    /// Adds `salt` to the cluster token, so that only members with the same salt form a cluster.
    pub fn salt_token(&mut self, salt: u64) {
        self.token = format!("{}-{salt:016x}", self.token);
    }

    /// Completes the restore, leaving all other cells empty. See [`Self::finish_with_edit`].
    pub fn finish(self, bump: i64) -> Result<(i64, Vec<(String, Bytes)>), StartError> {
        self.finish_with_edit(bump, &[], |_, _| Ok(()), |_| Ok(()))
    }

    /// Completes the restore and creates the cells that the snapshot lists. Calls `fill` with the
    /// name and target of each cell in `saved`, and lets `edit` change the first cell's keys. Returns
    /// the new cluster's initial revision, and the names and prefixes of the cells that start empty.
    pub fn finish_with_edit(
        mut self,
        bump: i64,
        saved: &[&str],
        mut fill: impl FnMut(&str, &mut RestoreTarget) -> Result<(), StartError>,
        edit: impl FnOnce(&mut StateEditor<'_>) -> Result<(), StartError>,
    ) -> Result<(i64, Vec<(String, Bytes)>), StartError> {
        self.end_staging()?;
        let initial = initial_members(&self.initial_cluster, &self.token);
        let identity =
            MemberIdentity::for_initial_member(&self.name, &initial, &self.token, self.protocol)?;
        let founders = initial.iter().map(|(id, (name, peer_urls))| InitialMember {
            id: NodeId(*id),
            name: name.clone(),
            peer_urls: peer_urls.clone(),
        });
        let founders: Vec<InitialMember> = founders.collect();
        let members = initial.into_iter().map(|(id, (name, peer_urls))| MemberInfo {
            id: NodeId(id),
            name,
            peer_urls,
            client_urls: Vec::new(),
        });
        let mut state = StateMachine::open(self.store, StateLimits::default())
            .map_err(with_context("cannot read the state"))?;
        let cells = state.reader().published().cells().clone();
        if let Some(name) = saved.iter().find(|name| cells.iter().all(|cell| cell.name != **name)) {
            return Err(StartError(format!(
                "cell {name:?} is not among the snapshot's additional cells (those other than main)"
            )));
        }
        state.rebase(bump, 1, 1, members);
        release_read_locks(&mut state)?;
        let unfinished = self.dir.join(CELLS_STAGING_DIR);
        let mut empty = Vec::new();
        for cell in cells.iter() {
            let dir = unfinished.join(cell.number.to_string());
            let token = cell_token(identity.cluster, cell.number);
            let protocol = cell.protocol.parse().unwrap_or(self.protocol);
            let mut target =
                RestoreTarget::create(&dir, &self.name, &self.initial_cluster, &token, protocol)?;
            if saved.contains(&cell.name.as_str()) {
                fill(&cell.name, &mut target)?
            } else {
                empty.push((cell.name.clone(), cell.prefix.clone()))
            }
            target.finish(bump)?;
        }
        register_cells(&mut state, cells.iter(), &founders)?;
        state.commit().map_err(with_context("cannot write the state"))?;
        edit(&mut StateEditor(&mut state))?;
        state.store_mut().sync().map_err(with_context("cannot sync the state"))?;
        if !cells.is_empty() {
            sync_dir(&unfinished)
                .and_then(|()| std::fs::rename(&unfinished, self.dir.join(CELLS_DIR)))
                .and_then(|()| sync_dir(&self.dir))
                .map_err(with_context("cannot finalize the restored cells"))?;
        }
        // Write this last, because it marks the directory as a node's.
        let json = serde_json::to_vec_pretty(&identity).map_err(with_context("member.json"))?;
        write_atomically(&self.dir.join("member.json"), &json)
            .map_err(with_context("cannot write member.json"))?;
        std::fs::remove_file(self.dir.join(RESTORE_MARKER))
            .map_err(with_context("cannot finish the restore"))?;
        sync_dir(&self.dir).map_err(with_context("cannot sync the data directory"))?;
        Ok((state.revision(), empty))
    }
}

/// Aborts the prepared parts that write nothing, such as the locks that a backup held. The outcome
/// of their transactions makes no difference to this cell.
fn release_read_locks(state: &mut StateMachine<DiskStore>) -> Result<(), StartError> {
    let published = state.reader().published();
    let parts = published.prepared_txns().prepared().values();
    let ids: Vec<TxnId> =
        parts.filter(|part| part.txn.is_read_only()).map(|part| part.id).collect();
    for id in ids {
        let abort = Command::TwoPhase(TwoPhaseStep::Finish { id, committed_branch: None });
        let applied = state.apply(1, 1, &abort).map_err(with_context("cannot release a lock"))?;
        applied.map_err(|e| StartError(format!("cannot release a lock: {e:?}")))?;
    }
    Ok(())
}

/// Adds the cells to the cell directory of a rebased state, with their old numbers and new initial
/// members.
fn register_cells<'a>(
    state: &mut StateMachine<DiskStore>,
    cells: impl Iterator<Item = &'a CellInfo>,
    founders: &[InitialMember],
) -> Result<(), StartError> {
    let mut apply = |change| {
        let applied = state.apply(1, 1, &Command::Cells(change));
        let applied = applied.map_err(with_context("cannot list the cells"))?;
        applied.map(drop).map_err(|e| StartError(format!("cannot list the cells: {e:?}")))
    };
    let mut last = FIRST_CELL;
    for cell in cells {
        let add = CellsChange::Add(CellInfo { members: founders.to_vec(), ..cell.clone() });
        // The directory numbers cells sequentially, so add and remove a placeholder to skip each
        // removed cell's number.
        for _ in last + 1..cell.number {
            apply(add.clone())?;
            apply(CellsChange::Remove(cell.name.clone()))?;
        }
        apply(add)?;
        last = cell.number;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupted_restore_is_detected_and_can_be_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = [("a".to_owned(), "http://127.0.0.1:1".to_owned())];
        let create = || RestoreTarget::create(dir.path(), "a", &cluster, "t", Protocol::Raft);
        let left = create().unwrap().scratch_dir().join("download");
        std::fs::write(&left, "keys").unwrap();
        assert!(is_half_restored(dir.path()));
        create().unwrap().finish(0).unwrap();
        assert!(!is_half_restored(dir.path()) && !left.exists());
        let refused = create().err().expect("a directory with data is refused").to_string();
        assert!(refused.contains("already holds"), "{refused}");
        // A leftover state directory may be the last copy of a cluster's data.
        std::fs::remove_file(dir.path().join("member.json")).unwrap();
        let refused = create().err().expect("a directory with a state is refused").to_string();
        assert!(
            refused.contains("move it elsewhere") && dir.path().join("state").exists(),
            "{refused}"
        );
    }
}
