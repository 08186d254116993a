//! Copies this node's volumes for backups and moves, and receives such copies. The node authorizes
//! every connection, as for `synod job exec`.
//!
//! **Invariants**
//! - A received directory gets its final name only when it is complete and durable, and never that of
//!   an existing one.
//! - Tasks are paused only for work on the local disk, and for at most [`PAUSE_MAX`].

mod connection;

use crate::adopt::shims_with;
use crate::task_runner::AgentContext;
use crate::volumes::{DATA_DIR, delete_dir, lock_unused};
use connection::Connection;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufWriter, ErrorKind, Read, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_disk::WriteClass;
use synod_jobs::exec::{FrameKind, VOLUMES_DIR, VolumeOperation, VolumeRequest};
use synod_jobs::model::state::keys;
use synod_jobs::{JobSnapshot, VolumeId};
use synod_process::{Pause, mapped_inodes};
use synod_volume_archive::{Exporter, Pass, extract};
use tokio::net::UnixStream;
use tokio::sync::Semaphore;

/// The longest time for which a backup pauses a volume's tasks.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// A pass that takes longer than this is followed by another while the tasks still run.
const SHORT_PASS: Duration = Duration::from_secs(3);
const LIVE_PASSES_MAX: usize = 3;
/// How long a move waits for the processes of stopped tasks to be gone.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const RETRY_DELAY: Duration = Duration::from_secs(1);
const TRANSFERS_MAX: usize = 8;
/// The name of a volume's data while it is being received.
const INCOMING_DIR: &str = "incoming";
/// The file that holds the last pass of a snapshot. It is unlinked at once.
const SPOOL_FILE: &str = "spool";
/// The number of bytes between checks of the disk's reserve.
const CLAIM_STEP: usize = 512 << 10;

/// Serves requests until it is dropped.
pub(crate) async fn serve(shared: Arc<AgentContext>) {
    let (dir, transfers) = (shared.settings.dir.clone(), Arc::new(Semaphore::new(TRANSFERS_MAX)));
    let swept = dir.join(VOLUMES_DIR);
    let _ = tokio::task::spawn_blocking(move || delete_unfinished(&swept)).await;
    loop {
        let _ = fs::create_dir_all(&dir);
        let _ = fs::remove_file(dir.join(synod_jobs::exec::SOCKET));
        if let Ok(listener) = crate::exec::listen(&dir) {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(session(shared.clone(), stream, transfers.clone()));
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn session(
    shared: Arc<AgentContext>,
    mut stream: UnixStream,
    transfers: Arc<Semaphore>,
) -> io::Result<()> {
    let request: VolumeRequest = serde_json::from_slice(&FrameKind::read(&mut stream).await?.1)?;
    let permit = transfers.try_acquire_owned();
    let checked = match &permit {
        Ok(_) => check(&shared, &request).await,
        Err(_) => Err(format!("the node is busy with {TRANSFERS_MAX} other copies of volumes")),
    };
    let connection = Connection::new(stream.into_std()?)?;
    let transfer = Transfer { jobs_dir: shared.settings.dir.clone(), volumes: request.volumes };
    let run = move || {
        connection.run(|input, output| {
            checked.map_err(io::Error::other)?;
            match request.operation {
                VolumeOperation::Snapshot => transfer.snapshot(output),
                VolumeOperation::Send => transfer.send(input, output),
                VolumeOperation::Receive => transfer.receive(input, output),
                VolumeOperation::DeleteReplaced { .. } => {
                    transfer.dirs().try_for_each(|dir| delete_dir(&dir))
                }
            }
        });
        drop(permit);
    };
    // A runtime that shuts down would wait for a blocking task.
    std::thread::Builder::new().name("volume-transfer".into()).spawn(run).map(drop)
}

/// Compares a request with the volumes' current records.
async fn check(shared: &AgentContext, request: &VolumeRequest) -> Result<(), String> {
    let node = &shared.settings.name;
    if (&request.node, request.started_ms) != (node, shared.offer().started_ms) {
        return Err(format!("node {} has restarted meanwhile: try again", request.node));
    }
    let (_, entries) = shared.client.read_all(keys::VOLUMES).await.map_err(|e| e.to_string())?;
    let view = JobSnapshot::from_entries(&entries);
    for id in &request.volumes {
        let record = view.volumes.get(&id.key()).map(|stored| &stored.record);
        let is_assigned = view.is_assigned(node, id);
        let is_allowed = match request.operation {
            VolumeOperation::Snapshot | VolumeOperation::Send => is_assigned,
            VolumeOperation::Receive => !is_assigned,
            VolumeOperation::DeleteReplaced { by_ms } => {
                !is_assigned && record.is_some_and(|r| r.created_ms == by_ms)
            }
        };
        // The name becomes a part of a path.
        if !is_allowed || VolumeId::from_dir_name(&id.dir_name()).as_ref() != Some(id) {
            return Err(format!("volume {} was changed meanwhile", keys::label(&id.key())));
        }
    }
    Ok(())
}

/// Deletes the copies that a process did not finish receiving. A running transfer holds their locks.
fn delete_unfinished(volumes_dir: &Path) {
    for dir in fs::read_dir(volumes_dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
        let is_unfinished = || {
            dir.join(INCOMING_DIR).exists() && matches!(dir.join(DATA_DIR).try_exists(), Ok(false))
        };
        if is_unfinished()
            && let Ok(_locks) = lock_unused(&dir)
            && is_unfinished()
        {
            let _ = fs::remove_dir_all(&dir);
        }
    }
}

/// Passes bytes on while the disk has more free space than its reserve.
struct WithinReserve<'a, T> {
    inner: T,
    dir: &'a Path,
    unchecked: usize,
}

impl<'a, T> WithinReserve<'a, T> {
    fn new(inner: T, dir: &'a Path) -> Self {
        WithinReserve { inner, dir, unchecked: CLAIM_STEP }
    }

    fn count(&mut self, bytes: usize) -> io::Result<usize> {
        self.unchecked += bytes;
        if self.unchecked >= CLAIM_STEP {
            drop(synod_disk::claim(self.dir, WriteClass::Bulk, CLAIM_STEP as u64)?);
            self.unchecked = 0;
        }
        Ok(bytes)
    }
}

impl<T: Read> Read for WithinReserve<'_, T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.inner.read(buffer).and_then(|bytes| self.count(bytes))
    }
}

impl<T: Write> Write for WithinReserve<'_, T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.inner.write(bytes).and_then(|bytes| self.count(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// The volumes of one request.
struct Transfer {
    jobs_dir: PathBuf,
    volumes: Vec<VolumeId>,
}

impl Transfer {
    fn dirs(&self) -> impl Iterator<Item = PathBuf> {
        self.volumes.iter().map(|id| self.jobs_dir.join(VOLUMES_DIR).join(id.dir_name()))
    }

    /// Returns an entry in each volume's directory, by the volume's name in a stream.
    fn entries(&self, entry: &str) -> BTreeMap<String, PathBuf> {
        let names = self.volumes.iter().map(|id| keys::label(&id.key()));
        names.zip(self.dirs().map(|dir| dir.join(entry))).collect()
    }

    /// Sends the files while the tasks run. Returns the inodes that were mapped when the last of
    /// these passes began.
    fn copy_live(&self, output: &mut dyn Write) -> io::Result<(Exporter, BTreeSet<u64>)> {
        let (mut exporter, mut earlier) = (Exporter::new(self.entries(DATA_DIR)), BTreeSet::new());
        for _ in 0..LIVE_PASSES_MAX {
            let (started, now) =
                (Instant::now(), mapped_inodes(&shims_with(&self.jobs_dir, &self.volumes)?)?);
            let mapped = &std::mem::replace(&mut earlier, now) | &earlier;
            exporter.pass(output, &Pass { mapped, ..Pass::default() })?;
            if started.elapsed() < SHORT_PASS {
                break;
            }
        }
        Ok((exporter, earlier))
    }

    fn snapshot(&self, output: &mut dyn Write) -> io::Result<()> {
        let (mut exporter, mut mapped) = self.copy_live(output)?;
        let dir = self.jobs_dir.join(VOLUMES_DIR);
        let path = dir.join(format!("{SPOOL_FILE}.{:?}", std::thread::current().id()));
        let mut spool = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&path)?;
        fs::remove_file(path)?;
        let (shims, started) = (shims_with(&self.jobs_dir, &self.volumes)?, Instant::now());
        let deadline = started + PAUSE_MAX;
        let copied = Pause::new(&shims, deadline).and_then(|pause| {
            mapped.extend(mapped_inodes(&shims)?);
            let pass =
                Pass { mapped, is_last: true, deadline: (!shims.is_empty()).then_some(deadline) };
            let mut spool = BufWriter::new(WithinReserve::new(&spool, &dir));
            exporter.pass(&mut spool, &pass)?;
            spool.flush()?;
            let is_quiet = pause.covers(&shims_with(&self.jobs_dir, &self.volumes)?);
            if is_quiet {
                Ok(())
            } else {
                Err(io::Error::other(
                    "a task or a command started or stopped in it during the pause: try again",
                ))
            }
        });
        let took_ms = started.elapsed().as_millis() as u64;
        tracing::info!(file = %self.dirs().next().unwrap_or_default().display(), took_ms, "paused the tasks of a volume for a backup");
        copied.map_err(|e| match e.kind() {
            ErrorKind::TimedOut => io::Error::other(format!(
                "too much of it changes to be copied within a pause of {} s: give its service a dump command",
                PAUSE_MAX.as_secs()
            )),
            _ => e,
        })?;
        spool.rewind()?;
        io::copy(&mut spool, output)?;
        exporter.finish(output)
    }

    fn send(&self, input: &mut dyn Read, output: &mut dyn Write) -> io::Result<()> {
        let (mut exporter, mapped) = self.copy_live(output)?;
        exporter.checkpoint(output)?;
        io::copy(input, &mut io::sink())?;
        let deadline = Instant::now() + UNLOCK_TIMEOUT;
        let _locks = loop {
            match self.dirs().map(|dir| lock_unused(&dir)).collect::<io::Result<Vec<_>>>() {
                Err(e) if e.kind() == ErrorKind::WouldBlock && Instant::now() < deadline => {
                    std::thread::sleep(POLL_INTERVAL);
                }
                locks => break locks?,
            }
        };
        exporter.pass(output, &Pass { mapped, is_last: true, deadline: None })?;
        exporter.finish(output)
    }

    fn receive(&self, input: &mut dyn Read, output: &mut dyn Write) -> io::Result<()> {
        let (volumes_dir, mut created) = (self.jobs_dir.join(VOLUMES_DIR), Vec::new());
        let mut receive = || {
            let mut locks = Vec::new();
            DirBuilder::new().recursive(true).mode(0o700).create(&volumes_dir)?;
            for dir in self.dirs() {
                DirBuilder::new().mode(0o700).create(&dir)?;
                created.push(dir.clone());
                locks.push(lock_unused(&dir)?);
                fs::create_dir(dir.join(INCOMING_DIR))?;
            }
            let mut acknowledge = || output.write_all(b".").and_then(|()| output.flush());
            extract(
                WithinReserve::new(&mut *input, &volumes_dir),
                &self.entries(INCOMING_DIR),
                &mut acknowledge,
            )?;
            for dir in self.dirs() {
                fs::rename(dir.join(INCOMING_DIR), dir.join(DATA_DIR))?;
                File::open(dir)?.sync_all()?;
            }
            Ok(())
        };
        // No record names these directories before this has succeeded.
        receive().inspect_err(|_| created.iter().for_each(|dir| drop(fs::remove_dir_all(dir))))
    }
}
