//! Lets a cluster's last survivor found its successor: a cluster with the same keys, one member and a new ID.
//!
//! **Invariants**
//! - It happens only on a recent request, and only if no other member answers.
//! - The old data is kept. The name of one directory says how far the exchange has come, so the next
//!   start finishes one that was interrupted.
//! - A member of the old cluster that reaches the survivor stops for good. Two of them would otherwise
//!   form a quorum, and run the same jobs and backups.

use crate::bootstrap::{MemberConfig, StartError, lock_dir, open, query_peers, with_context};
use crate::cells::cell_dir;
use crate::storage::disk::{sync_dir, write_atomically};
use crate::storage::identity::{MemberIdentity, initial_members, read_identity};
use crate::storage::restore::RestoreTarget;
use crate::storage::restore_editor::StateEditor;
use crate::wire::{Handshake, HandshakeResponse};
use std::path::Path;
use std::time::Duration;
use std::{fs, io};
use synod_base::Tick;
use synod_kv_replica::{CellInput, CellOutput, Replica};
use synod_kv_state::{FIRST_CELL, REVISION_BUMP, SnapshotCursor, SnapshotReader, SnapshotWriter};
use synod_kv_store::DiskStore;

/// The file with which `synod machine recover` asks for a successor.
const REQUEST_FILE: &str = "CONTINUE-ALONE";
/// A request that a killed command has left must not split the cluster at some later start.
const REQUEST_LIFETIME: Duration = Duration::from_secs(300);
/// The file that keeps a member of the old cluster from starting.
const SUPERSEDED_FILE: &str = "SUPERSEDED";

/// The directory while the new data is written, while the old moves in, and while the new moves out.
const STAGES: [&str; 3] = ["recovery.building", "recovery.built", "recovery.installing"];
/// Its subdirectory with the new data.
const NEW_DIR: &str = "new";
const EXCHANGED: [&str; 4] = ["journal", "state", "cells", "member.json"];
const CHUNK_BYTES: usize = 1 << 20;

/// Changes the successor's keys, given the old and the new cluster ID.
type Edit = fn(&mut StateEditor<'_>, u64, u64) -> Result<(), StartError>;

/// Founds the successor if that is requested. Call it before [`crate::start`].
pub async fn continue_alone(config: &MemberConfig, edit: Edit) -> Result<(), StartError> {
    let dir = &config.data_dir;
    let failed = || with_context::<io::Error>("cannot continue as the cluster's last survivor");
    if !STAGES[1..].iter().chain([&REQUEST_FILE]).any(|name| dir.join(name).exists()) {
        return Ok(());
    }
    let _lock = lock_dir(dir)?;
    exchange(dir).map_err(failed())?;
    if take_request(dir).map_err(failed())? && build(config, edit).await? {
        rename(&dir.join(STAGES[0]), &dir.join(STAGES[1])).map_err(failed())?;
        exchange(dir).map_err(failed())?;
    }
    Ok(())
}

/// Deletes the request, and returns whether there was a recent one.
fn take_request(dir: &Path) -> io::Result<bool> {
    let file = dir.join(REQUEST_FILE);
    if !file.try_exists()? {
        return Ok(false);
    }
    let age = file.metadata()?.modified()?.elapsed().unwrap_or_else(|ahead| ahead.duration());
    fs::remove_file(file)?;
    sync_dir(dir)?;
    Ok(age < REQUEST_LIFETIME)
}

/// Opens a cell, and applies the entries that its journal knows to be committed.
fn replay(config: &MemberConfig) -> Result<(MemberIdentity, Replica<DiskStore>), StartError> {
    let empty =
        || StartError(format!("{} has no data to continue with", config.data_dir.display()));
    let mut identity = read_identity(&config.data_dir)?.ok_or_else(empty)?;
    let (mut cell, ..) = open(config, &mut identity)?;
    let committed = cell.consensus_status().commit;
    while cell.applied() < committed {
        let before = cell.applied();
        let mut outputs = Vec::new();
        cell.step(Tick(0), CellInput::Tick, &mut outputs);
        while let Some(work) = cell.take_background_apply() {
            cell.finish_background_apply(Tick(0), work.run(), &mut outputs);
        }
        cell.turn(&mut outputs);
        for output in outputs {
            if let CellOutput::Fatal(reason) = output {
                return Err(StartError(reason));
            }
        }
        if cell.applied() == before {
            return Err(StartError(format!("cannot apply the journal beyond entry {before}")));
        }
    }
    if cell.applied() == 0 { Err(empty()) } else { Ok((identity, cell)) }
}

fn copy(cell: &Replica<DiskStore>, target: &mut RestoreTarget) -> Result<(), StartError> {
    const FAILED: &str = "cannot copy the state";
    let writer = SnapshotWriter::new(cell.published(), CHUNK_BYTES);
    let mut reader = SnapshotReader::new();
    let mut cursor = SnapshotCursor::default();
    while let Some((chunk, next)) = writer.chunk(&cursor).map_err(with_context(FAILED))? {
        target.put(reader.feed(&chunk).map_err(with_context(FAILED))?)?;
        cursor = next;
    }
    reader.finish().map(drop).map_err(with_context(FAILED))
}

/// Writes the successor's data. Returns `false` if this member is not the last.
async fn build(config: &MemberConfig, edit: Edit) -> Result<bool, StartError> {
    refuse_superseded(&config.data_dir)?;
    let (old, first) = replay(config)?;
    let published = first.published();
    let others = published.members().values().filter(|member| member.id.0 != old.id);
    let urls = Vec::from_iter(others.flat_map(|member| member.peer_urls.clone()));
    let question = Handshake::Info { cell: FIRST_CELL };
    let (answers, _) = query_peers(&urls, &question, config.tls.as_deref()).await;
    if let Some((url, _)) = answers.iter().find(|(_, one)| !matches!(one, HandshakeResponse::Fresh))
    {
        tracing::warn!(url, "not continuing alone, because another member answers");
        return Ok(false);
    }
    let dir = config.data_dir.join(STAGES[0]).join(NEW_DIR);
    if dir.exists() {
        fs::remove_dir_all(&dir).map_err(with_context("cannot delete an unfinished copy"))?;
    }
    let token = format!("{:x}", getrandom::u64().map_err(with_context("no entropy"))?);
    let name = &config.name;
    let protocol = old.protocol.parse().map_err(StartError)?;
    let alone = Vec::from_iter(config.peer_urls.iter().map(|url| (name.clone(), url.clone())));
    let mut new = MemberIdentity::for_initial_member(
        name,
        &initial_members(&alone, &token),
        &token,
        protocol,
    )?;
    let mut target = RestoreTarget::create(&dir, name, &alone, &token, protocol)?;
    copy(&first, &mut target)?;
    let cells = published.cells();
    let fill = |name: &str, target: &mut RestoreTarget| {
        cells.iter().filter(|cell| cell.name == name).try_for_each(|cell| {
            let data_dir = cell_dir(&config.data_dir, cell.number);
            copy(&replay(&MemberConfig { data_dir, ..config.clone() })?.1, target)
        })
    };
    let names = Vec::from_iter(cells.iter().map(|cell| cell.name.as_str()));
    // The lost members may have handed out later revisions, which serve as fencing tokens.
    target.finish_with_edit(REVISION_BUMP, &names, fill, |keys| {
        edit(keys, old.cluster, new.cluster)
    })?;
    new.supersedes = old.supersedes.into_iter().chain([old.cluster]).collect();
    new.write(&dir)?;
    sync_dir(&config.data_dir.join(STAGES[0])).map_err(with_context("cannot sync the copy"))?;
    Ok(true)
}

/// Renames durably, unless an earlier start has done so.
fn rename(from: &Path, to: &Path) -> io::Result<()> {
    if from.try_exists()? {
        fs::rename(from, to)?;
    }
    [to, from].into_iter().filter_map(Path::parent).try_for_each(sync_dir)
}

/// Puts a finished copy in the place of the old data.
fn exchange(dir: &Path) -> io::Result<()> {
    let [_, built, installing] = STAGES.map(|name| dir.join(name));
    let move_all = |from: &Path, to: &Path| {
        EXCHANGED.iter().try_for_each(|name| rename(&from.join(name), &to.join(name)))
    };
    if built.try_exists()? {
        move_all(dir, &built)?;
        rename(&built, &installing)?;
    }
    if installing.try_exists()? {
        move_all(&installing.join(NEW_DIR), dir)?;
        let mut names = (1..u32::MAX).map(|number| dir.join(format!("before-recovery-{number}")));
        let kept = names.find(|path| !path.exists()).ok_or(io::ErrorKind::AlreadyExists)?;
        rename(&installing, &kept)?;
        tracing::warn!(file = %kept.display(), "continuing as the only member; the old data was kept");
    }
    Ok(())
}

/// Keeps this member from starting again, even while the survivor is down.
pub(crate) fn mark_superseded(dir: &Path) -> io::Result<()> {
    write_atomically(&dir.join(SUPERSEDED_FILE), b"")?;
    sync_dir(dir)
}

/// Returns whether the member with this data directory has learned that a survivor replaced its cluster.
pub fn is_superseded(dir: &Path) -> io::Result<bool> {
    dir.join(SUPERSEDED_FILE).try_exists()
}

pub(crate) fn refuse_superseded(dir: &Path) -> Result<(), StartError> {
    match is_superseded(dir).map_err(with_context(dir.display()))? {
        true => Err(StartError(synod_facts::previous::SUPERSEDED.into())),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupted_exchange_is_finished_and_keeps_the_old_data() {
        let built = STAGES[1];
        let installing = STAGES[2];
        let mut renames =
            Vec::from(EXCHANGED.map(|one| (one.to_owned(), format!("{built}/{one}"))));
        renames.push((built.into(), installing.into()));
        renames.extend(EXCHANGED.map(|one| (format!("{installing}/{NEW_DIR}/{one}"), one.into())));
        for done in 0..=renames.len() {
            let root = tempfile::tempdir().unwrap();
            let dir = root.path();
            let new = root.path().join(built).join(NEW_DIR);
            fs::create_dir_all(&new).unwrap();
            for name in EXCHANGED {
                fs::write(dir.join(name), "old").unwrap();
                fs::write(new.join(name), "new").unwrap();
            }
            for (from, to) in &renames[..done] {
                fs::rename(dir.join(from), dir.join(to)).unwrap();
            }
            exchange(dir).and_then(|()| exchange(dir)).unwrap();
            for name in EXCHANGED {
                assert_eq!(fs::read(dir.join(name)).unwrap(), b"new");
                assert_eq!(fs::read(dir.join("before-recovery-1").join(name)).unwrap(), b"old");
            }
        }
    }

    #[test]
    fn request_counts_once_and_only_while_it_is_recent() {
        let dir = tempfile::tempdir().unwrap();
        for (age, counts) in [(Duration::ZERO, true), (REQUEST_LIFETIME, false)] {
            let file = fs::File::create(dir.path().join(REQUEST_FILE)).unwrap();
            file.set_modified(std::time::SystemTime::now() - age).unwrap();
            assert_eq!(take_request(dir.path()).unwrap(), counts);
            assert!(!take_request(dir.path()).unwrap());
        }
    }
}
