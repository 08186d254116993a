//! Serves the requests about standbys: an update on the volumes' node, and a promotion on the standby's.

use super::Transfer;
use crate::volumes::DATA_DIR;
use std::collections::BTreeMap;
use std::io::{self, BufReader, Read, Write};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use synod_jobs::exec::FRAME_BYTES_MAX;
use synod_jobs::model::volumes::standby::PAUSE_FACTOR;
use synod_volume_archive::Index;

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
    pub(super) fn update_standby(
        &self,
        id: u64,
        input: &mut dyn Read,
        output: &mut dyn Write,
    ) -> io::Result<()> {
        let mut input = BufReader::with_capacity(FRAME_BYTES_MAX, input);
        let earlier = Index::read(&mut input)?;
        io::copy(&mut input, &mut io::sink())?;
        if let Some((_, reason)) = rests().get(&id) {
            return Err(io::Error::other(reason.clone()));
        }
        let copied = self.snapshot(earlier, output);
        let pause = self.pause.get();
        let reason = match &copied {
            Ok(_) => "the next copy waits, so that pauses take at most 1% of the time".to_owned(),
            Err(e) => e.to_string(),
        };
        rests().insert(
            id,
            (Instant::now() + Duration::from_millis(pause.took_ms) * (PAUSE_FACTOR - 1), reason),
        );
        copied?.0.write(output)?;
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
