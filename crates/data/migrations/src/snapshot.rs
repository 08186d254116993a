//! Saves the snapshot from which the previous program can be restored after an upgrade.

use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use synod_api_records::upgrade::SNAPSHOT_DIR;
use synod_kv_runtime::{HostView, sync_dir};
use synod_kv_services::sealing::{SealState, Sealer};
use synod_kv_services::{Error, snapshot};
use synod_kv_state::PublishedState;

/// The name and the state of each cell, beginning with the first.
pub type Cells = Vec<(String, Arc<PublishedState<HostView>>)>;

/// Replaces the snapshot in a data directory with one file for each cell. It blocks.
pub fn save(data_dir: &Path, cells: Cells, sealer: &Sealer) -> io::Result<()> {
    // The attempt of this member's earlier term as leader may still be running.
    static SAVING: Mutex<()> = Mutex::new(());
    let _saving = SAVING.lock().unwrap_or_else(PoisonError::into_inner);

    let target = data_dir.join(SNAPSHOT_DIR);
    let staging = target.with_extension("partial");
    remove(&staging)?;

    if let Err(error) = write_all(&staging, cells, sealer) {
        // The disk may be full.
        let _ = remove(&staging);
        return Err(error);
    }

    remove(&target)?;
    std::fs::rename(&staging, &target)?;
    sync_dir(data_dir)
}

fn write_all(dir: &Path, cells: Cells, sealer: &Sealer) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(dir)?;

    // The first cell has the jobs, whose variables an earlier program has stored in clear text.
    let is_sealed = matches!(sealer.state(), SealState::Sealed | SealState::WrongKey);
    for (index, (name, state)) in cells.into_iter().enumerate() {
        let seals = is_sealed && index == 0;
        let suffix = if seals { ".sealed" } else { "" };
        let file = File::create(dir.join(format!("{name}.db{suffix}")))?;
        let mut out: Box<dyn Write> =
            if seals { Box::new(sealer.seal_file(&file)?) } else { Box::new(&file) };

        let written = snapshot::write(state, |chunk, _| {
            out.write_all(&chunk).map_err(|e| Error::Unavailable(e.to_string()))
        });
        written.map_err(|e| io::Error::other(e.to_string()))?;
        file.sync_all()?;
    }
    sync_dir(dir)
}

fn remove(dir: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
