//! Rebuilds a member with corrupt data: sets the data aside and refetches everything from the peers
//! under a new ID (`docs/decisions/0004-lost-disk.md`).
//!
//! **Invariants**
//! - Intact data is never set aside, however often the member starts with `--rebuild`.
//! - A rebuilding member remembers that it was a member, even after a crash. A marker file is
//!   durable before anything is moved, and remains until the member has rejoined. So it never
//!   bootstraps a new cluster, which would lose acknowledged writes.

use crate::bootstrap::{MemberConfig, StartError, with_context};
use crate::storage::disk::{FileDisk, sync_dir, write_atomically};
use crate::storage::identity::{MemberIdentity, has_journal};
use std::io::ErrorKind;
use std::path::Path;
use synod_kv_state::{Space, StateLimits, StateMachine, Store, StoreError, StoreRead};
use synod_kv_store::{DiskOptions, DiskStore};
use synod_wal::{Journal, JournalError, JournalOptions};

/// The marker file of a rebuild. Contains the reason, unless that is corruption.
pub(crate) const REBUILD_MARKER: &str = "REBUILDING";

/// Returns the reason if this member must rebuild from its peers. Sets the data aside if the marker
/// exists, or if a rebuild was requested and the data is corrupt.
pub(crate) fn prepare(config: &MemberConfig) -> Result<Option<String>, StartError> {
    let dir = &config.data_dir;
    let marker = dir.join(REBUILD_MARKER);
    if marker.exists() {
        tracing::warn!("this member must be rebuilt from its peers");
        let reason = std::fs::read_to_string(&marker).unwrap_or_default();
        set_aside(dir)?;
        return Ok(Some(reason));
    }
    if !config.rebuild {
        return Ok(None);
    }
    let Some(problem) = find_corruption(config)? else {
        tracing::info!("nothing to rebuild: the data is intact");
        return Ok(None);
    };
    let peers = config.initial_cluster.iter().filter(|(name, _)| *name != config.name);
    if peers.count() == 0 {
        return Err(StartError(format!(
            "the data cannot be rebuilt ({problem}): the initial cluster has no other member to fetch it from. \
             List the current members in the initial cluster, or restore a snapshot (`synod keyspace snapshot restore`)"
        )));
    }
    tracing::warn!(error = problem, "the data is damaged");
    write_atomically(&marker, b"").map_err(with_context("cannot write the rebuild marker"))?;
    sync_dir(dir).map_err(with_context("cannot sync the data directory"))?;
    set_aside(dir)?;
    Ok(Some(String::new()))
}

/// Removes the marker once the member's new ID is durable.
pub(crate) fn remove_marker(dir: &Path) -> Result<(), StartError> {
    std::fs::remove_file(dir.join(REBUILD_MARKER))
        .map_err(with_context("cannot remove the rebuild marker"))?;
    sync_dir(dir).map_err(with_context("cannot sync the data directory"))
}

/// Reads all of a member's data and describes any corruption. Other read failures, such as I/O
/// errors or a lock held by another process, are returned as errors.
fn find_corruption(config: &MemberConfig) -> Result<Option<String>, StartError> {
    let dir = &config.data_dir;
    let identity = match std::fs::read(dir.join("member.json")) {
        Ok(bytes) => bytes,
        Err(e) if e.kind() == ErrorKind::NotFound => {
            // A member without any data is new or has lost its disk. Its peers know which.
            let has_orphaned_journal = has_journal(dir);
            return Ok(has_orphaned_journal.then(|| "member.json is missing".into()));
        }
        Err(e) => return Err(with_context("cannot read member.json")(e)),
    };
    let identity: MemberIdentity = match serde_json::from_slice(&identity) {
        Ok(identity) => identity,
        Err(e) => return Ok(Some(format!("member.json: {e}"))),
    };
    if identity.version() > synod_base::Version::CURRENT {
        // Another version's layout is not corruption. Startup reports it.
        return Ok(None);
    }
    if let Some(problem) = identity.missing_data(dir) {
        return Ok(Some(problem));
    }
    let disk =
        FileDisk::open(&dir.join("journal")).map_err(with_context("cannot open the journal"))?;
    let options =
        JournalOptions { segment_bytes: config.segment_bytes, ..JournalOptions::default() };
    match Journal::open_each(disk, identity.id, options, |_, _| {}) {
        Err(e @ JournalError::Corrupt { .. }) => return Ok(Some(e.to_string())),
        Err(e) => return Err(StartError(e.to_string())),
        Ok(_) => {}
    }
    match read_state(config) {
        Err(e) if e.is_corruption() => Ok(Some(e.to_string())),
        Err(e) => Err(StartError(e.to_string())),
        Ok(()) => Ok(None),
    }
}

fn read_state(config: &MemberConfig) -> Result<(), StoreError> {
    let options = DiskOptions { cache_bytes: config.cache_bytes, ..DiskOptions::default() };
    let store = DiskStore::open(config.data_dir.join("state"), options)?;
    let view = store.view();
    for space in Space::ALL {
        for pair in view.scan(space, &[], None, false) {
            pair?;
        }
    }
    drop(view);
    StateMachine::open(store, StateLimits::default()).map(drop)
}

/// Moves the existing data into a `damaged-N` directory.
fn set_aside(dir: &Path) -> Result<(), StartError> {
    let names = ["journal", "state", "member.json"];
    let existing = || names.iter().filter(|name| dir.join(name).exists());
    if existing().count() == 0 {
        return Ok(());
    }
    let aside = (1..).map(|n| dir.join(format!("damaged-{n}"))).find(|p| !p.exists());
    let aside = aside.unwrap_or_else(|| dir.join("damaged"));
    std::fs::create_dir(&aside).map_err(with_context("cannot set the damaged data aside"))?;
    for name in existing() {
        let from = dir.join(name);
        std::fs::rename(&from, aside.join(name))
            .map_err(with_context(format!("cannot set {} aside", from.display())))?;
    }
    let aside = aside.display();
    tracing::warn!(%aside, "the old data was kept: delete it once this member is a voter again");
    sync_dir(dir).map_err(with_context("cannot sync the data directory"))
}
