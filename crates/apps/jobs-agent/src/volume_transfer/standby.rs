//! Serves the requests about standbys: an update on the volumes' node, and a promotion on the standby's.

use super::{Transfer, watched};
use crate::volumes::DATA_DIR;
use std::collections::BTreeMap;
use std::io::{self, BufReader, Read, Write};
use std::num::NonZeroU64;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use synod_jobs::exec::FRAME_BYTES_MAX;
use synod_jobs_rules::standby::status::PAUSE_FACTOR;
use synod_volume_archive::{Exporter, Index};

type Rests = BTreeMap<u64, (Instant, String)>;

/// Returns the standbys that may not pause their programs yet, each with the end of that time and the reason.
/// A standby's node waits by itself, but does not learn of the pause in a pass that fails.
fn rests() -> MutexGuard<'static, Rests> {
    static RESTS: Mutex<Rests> = Mutex::new(BTreeMap::new());
    let mut rests = RESTS.lock().unwrap_or_else(PoisonError::into_inner);
    rests.retain(|_, (until, _)| *until > Instant::now());
    rests
}

impl Transfer {
    /// Reads what the standby has, and begins a stream from there.
    fn begin_update(&self, id: u64, input: &mut dyn Read) -> io::Result<Exporter> {
        let mut token = [0; 8];
        input.read_exact(&mut token)?;
        let token = u64::from_le_bytes(token);
        let dirs = self.entries(DATA_DIR);
        match watched::take(id, &self.volumes, token) {
            Some(suspended) => Ok(Exporter::resume(suspended, dirs, watched::files_in_use())),
            None if token == 0 => Ok(Exporter::since(Index::read(input)?, dirs)),
            None => Err(io::Error::other("the node no longer has the index of the last copy")),
        }
    }

    pub(super) fn update_standby(
        &self,
        id: u64,
        input: &mut dyn Read,
        output: &mut dyn Write,
    ) -> io::Result<()> {
        let mut input = BufReader::with_capacity(FRAME_BYTES_MAX, input);
        let mut exporter = self.begin_update(id, &mut input)?;
        io::copy(&mut input, &mut io::sink())?;
        if let Some((_, reason)) = rests().get(&id) {
            return Err(io::Error::other(reason.clone()));
        }
        let copied = self.run_passes(&mut exporter, output);
        let pause = self.pause.get();
        let reason = match &copied {
            Ok(_) => "the next copy waits, so that pauses take at most 1% of the time".to_owned(),
            Err(e) => e.to_string(),
        };
        rests().insert(
            id,
            (Instant::now() + Duration::from_millis(pause.took_ms) * (PAUSE_FACTOR - 1), reason),
        );
        copied?;
        let has_changes = exporter.has_changes();
        let (index, watch) = exporter.suspend(output)?;
        if has_changes {
            index.write(output)?;
        } else {
            Index::empty().write(output)?;
        }
        let token = watched::keep(id, &self.volumes, index, watch);
        output.write_all(&token.map_or(0, NonZeroU64::get).to_le_bytes())?;
        Ok(serde_json::to_writer(output, &pause)?)
    }

    pub(super) fn promote_standby(&self, id: u64, output: &mut dyn Write) -> io::Result<()> {
        match crate::standby::seal(&self.jobs_dir, id)? {
            Some(copied_ms) if self.dirs().all(|dir| dir.join(DATA_DIR).is_dir()) => {
                write!(output, "{copied_ms}")
            }
            _ => Err(io::Error::other("the standby has no copy of these volumes")),
        }
    }
}
