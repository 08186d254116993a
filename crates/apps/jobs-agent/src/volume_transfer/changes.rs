//! Both ends of a move into a standby.
//!
//! **Invariants**
//! - The standby keeps its copy until the whole stream has arrived, so a recovery can use it if the move
//!   fails.
//! - Each block that the move does not send was read on the standby, since the original is then deleted.

use super::connection::Connection;
use super::{SHORT_PASS, Transfer, WithinReserve};
use crate::volumes::DATA_DIR;
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read, Write};
use std::path::Path;
use std::time::Instant;
use synod_disk::WriteClass;
use synod_jobs::exec::MOVER_SILENCE_MAX;
use synod_volume_archive::{Exporter, Index, StandbyDir};

fn has_files(root: &Path) -> bool {
    let mut dirs = vec![root.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            match entry.file_type() {
                Ok(kind) if kind.is_dir() => dirs.push(entry.path()),
                _ => return true,
            }
        }
    }
    false
}

impl Transfer {
    pub(super) fn send_changes(
        &self,
        connection: &Connection,
        input: &mut dyn Read,
        output: &mut dyn Write,
    ) -> io::Result<()> {
        let earlier = Index::read(input)?;
        let dirs = self.entries(DATA_DIR);
        let empty = earlier.empty_volumes();
        for (label, dir) in &dirs {
            // The standby may be all that is left of those files.
            if earlier.data_bytes() > 0 && !empty.contains(label) && !has_files(dir) {
                return Err(io::Error::other(format!("volume {label} has lost all its files")));
            }
        }
        let mut exporter = Exporter::since(earlier, dirs);
        self.copy_live(&mut exporter, SHORT_PASS, output)?;
        connection.end_part(output)?;
        let index = self.send_rest(exporter, input, output)?;
        // If the move stalls from here on, the tasks start again.
        let copied_ms = synod_jobs::now_ms();
        index.write(output)?;
        output.write_all(&copied_ms.to_le_bytes())
    }

    pub(super) fn receive_changes(
        &self,
        id: u64,
        connection: &Connection,
        input: &mut dyn Read,
        output: &mut dyn Write,
    ) -> io::Result<()> {
        // The client may die with the volumes' machine, whose recovery needs the standby's lock.
        connection.limit_silence(MOVER_SILENCE_MAX)?;
        let dir = crate::standby::dir_of(&self.jobs_dir, id);
        let standby = StandbyDir::open(&dir)?;
        if standby.is_sealed()? {
            return Err(io::Error::other("an earlier move or recovery has taken this copy"));
        }
        let mut base = standby.state()?.map_or_else(Index::empty, |(_, index)| index);
        let mut heard = Instant::now();
        let mut check_client = || -> io::Result<()> {
            if heard.elapsed() > MOVER_SILENCE_MAX / 4 {
                connection.await_pings()?;
                heard = Instant::now();
            }
            Ok(())
        };
        if standby.verify(&mut base, &mut check_client)? {
            tracing::warn!(file = %dir.display(), "a standby is damaged; the move sends those parts again");
            // If the move fails, a recovery must not take the copy.
            standby.flag_damage()?;
        }
        base.write(output)?;
        drop(base);
        connection.end_part(output)?;

        let mut input = WithinReserve::new(input, &dir);
        let mut time = [0; 8];
        let targets = self.entries(DATA_DIR);
        let labels = BTreeSet::from_iter(targets.keys().cloned());
        let (index, bytes) = standby.stage(&mut input, &labels)?;
        input.read_exact(&mut time)?;
        let _room = synod_disk::claim(&dir, WriteClass::Bulk, bytes)?;
        standby.commit(u64::from_le_bytes(time), &index, &mut || Ok(()))?;
        standby.clear_flag()?;

        let missing = || io::Error::other("the standby has no copy of these volumes");
        let sealed = standby.seal(&|label| targets.get(label).cloned().ok_or_else(missing))?;
        sealed.map(drop).ok_or_else(missing)
    }
}
