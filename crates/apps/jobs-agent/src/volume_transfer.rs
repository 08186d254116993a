//! Copies this node's volumes for backups and moves, and receives such copies. The node authorizes
//! every connection, as for `synod job exec`.
//!
//! **Invariants**
//! - A received directory gets its final name only when it is complete and durable, and never that of
//!   an existing one.
//! - Tasks are paused only for work on the local disk, and for at most [`synod_volume_archive::PAUSE_MAX`],
//!   unless their services permit more.

mod changes;
mod connection;
pub(crate) mod points;
mod snapshot;
mod standby;
mod watched;

use crate::adopt::shims_with;
use crate::task_runner::AgentContext;
use crate::volumes::{DATA_DIR, delete_dir, lock_unused};
use connection::Connection;
use rustix::process::Pid;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_disk::WriteClass;
use synod_jobs::exec::{FrameKind, StandbyPause, VOLUMES_DIR, VolumeOperation, VolumeRequest};
use synod_jobs::model::state::keys;
use synod_jobs::model::volumes::orphans::is_assigned;
use synod_jobs::{JobSnapshot, VolumeId};
use synod_jobs_containers::compare_project_files;
use synod_jobs_images::Registry;
use synod_process::OpenFiles;
use synod_volume_archive::{Exporter, Index, Pass, extract};
use tokio::net::UnixStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// A pass that takes longer than this is followed by another while the tasks still run.
const SHORT_PASS: Duration = Duration::from_secs(3);
const LIVE_PASSES_MAX: usize = 3;
/// How long a move waits for the processes of stopped tasks to be gone.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const RETRY_DELAY: Duration = Duration::from_secs(1);
const TRANSFERS_MAX: usize = 8;
/// Enough for the list of the largest upload.
const PROPOSAL_BYTES_MAX: u64 = 128 << 20;
/// The name of a volume's data while it is being received.
const INCOMING_DIR: &str = "incoming";
/// The number of bytes between checks of the disk's reserve.
const CLAIM_STEP: usize = 512 << 10;

/// Serves requests until it is dropped.
pub(crate) async fn serve(shared: Arc<AgentContext>) {
    let dir = shared.settings.dir.clone();
    // Standbys have a limit of their own, so that they never make a backup fail.
    let transfers = [(); 2].map(|()| Arc::new(Semaphore::new(TRANSFERS_MAX)));
    let swept = dir.join(VOLUMES_DIR);
    let _ = synod_task::spawn_blocking(move || delete_unfinished(&swept)).await;
    let _expiry = JoinSet::from_iter([watched::expire()]);
    loop {
        let _ = fs::create_dir_all(&dir);
        let _ = fs::remove_file(dir.join(synod_jobs::exec::SOCKET));
        if let Ok(listener) = crate::exec::listen(&dir) {
            while let Ok((stream, _)) = listener.accept().await {
                synod_task::spawn(session(shared.clone(), stream, transfers.clone()));
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn session(
    shared: Arc<AgentContext>,
    mut stream: UnixStream,
    [standbys, others]: [Arc<Semaphore>; 2],
) -> io::Result<()> {
    let request: VolumeRequest = serde_json::from_slice(&FrameKind::read(&mut stream).await?.1)?;
    let is_for_standby = matches!(request.operation, VolumeOperation::UpdateStandby { .. });
    let transfers = if is_for_standby { standbys } else { others };
    let permit = transfers.try_acquire_owned();
    let checked = match &permit {
        Ok(_) => check(&shared, &request).await,
        Err(_) => Err(format!("the node is busy with {TRANSFERS_MAX} other copies of volumes")),
    };
    let registry = match request.operation {
        VolumeOperation::CompareProjectFiles => {
            Registry::discover(&shared.client, &shared.settings.name).await
        }
        _ => Err("the operation has no registry".into()),
    };
    let connection = Connection::new(stream.into_std()?)?;
    let transfer = Transfer {
        jobs_dir: shared.settings.dir.clone(),
        volumes: request.volumes,
        is_for_standby,
        pause: Cell::default(),
    };
    let run = move || {
        connection.run(|input, output| {
            checked.map_err(io::Error::other)?;
            match request.operation {
                VolumeOperation::Snapshot if request.is_incremental => {
                    transfer.update(input, output)
                }
                VolumeOperation::Snapshot | VolumeOperation::ReadOrphan => {
                    transfer.snapshot(Index::empty(), output).map(drop)
                }
                VolumeOperation::Send => transfer.send(input, output),
                VolumeOperation::SendChanges => transfer.send_changes(&connection, input, output),
                VolumeOperation::ReceiveChanges { id } => {
                    transfer.receive_changes(id, &connection, input, output)
                }
                VolumeOperation::Receive => transfer.receive(input, output),
                VolumeOperation::UpdateStandby { id } => transfer.update_standby(id, input, output),
                VolumeOperation::PromoteStandby { id } => transfer.promote_standby(id, output),
                VolumeOperation::RestorePoint { id } => transfer.restore_point(id),
                VolumeOperation::CompareProjectFiles => {
                    transfer.compare(&registry.map_err(io::Error::other)?, input, output)
                }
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
        let is_assigned = is_assigned(&view.volumes, node, id);
        let is_allowed = match request.operation {
            VolumeOperation::Snapshot
            | VolumeOperation::CompareProjectFiles
            | VolumeOperation::SendChanges
            | VolumeOperation::Send
            | VolumeOperation::UpdateStandby { .. } => is_assigned,
            VolumeOperation::PromoteStandby { id: standby }
            | VolumeOperation::ReceiveChanges { id: standby } => {
                !is_assigned && id.created_ms == standby
            }
            VolumeOperation::Receive
            | VolumeOperation::RestorePoint { .. }
            | VolumeOperation::ReadOrphan => !is_assigned,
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
pub(crate) struct WithinReserve<'a, T> {
    inner: T,
    dir: &'a Path,
    unchecked: usize,
}

impl<'a, T> WithinReserve<'a, T> {
    pub fn new(inner: T, dir: &'a Path) -> Self {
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

/// Describes the files that the tasks of these shims have open, and returns whether one uses io_uring.
fn inspect(shims: &[Pid]) -> io::Result<(Pass, bool)> {
    let before = Pass::default();
    let OpenFiles { mapped, protected, open, has_aio, has_ring, is_partial, .. } =
        OpenFiles::of_descendants(shims)?;
    let is_async = has_aio || has_ring;
    let has_unlisted = is_partial || has_ring;
    Ok((Pass { mapped, protected, open, is_async, has_unlisted, ..before }, has_ring))
}

/// The volumes of one request.
struct Transfer {
    jobs_dir: PathBuf,
    volumes: Vec<VolumeId>,
    is_for_standby: bool,
    /// The pause of its snapshot, even if that has failed.
    pause: Cell<StandbyPause>,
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

    fn compare(
        &self,
        registry: &Registry,
        input: &mut dyn Read,
        output: &mut dyn Write,
    ) -> io::Result<()> {
        let proposal = serde_json::from_reader(io::BufReader::new(input.take(PROPOSAL_BYTES_MAX)))?;
        let dir = self.dirs().next().ok_or_else(|| io::Error::other("no volume was named"))?;

        let comparison = compare_project_files(&dir.join(DATA_DIR), &proposal, registry)?;
        Ok(serde_json::to_writer(output, &comparison)?)
    }

    /// Sends the files while the tasks run, until a pass is short.
    fn copy_live(
        &self,
        exporter: &mut Exporter,
        short_pass: Duration,
        output: &mut dyn Write,
    ) -> io::Result<()> {
        for _ in 0..LIVE_PASSES_MAX {
            let (pass, _) = inspect(&shims_with(&self.jobs_dir, &self.volumes)?)?;
            let started = Instant::now();
            exporter.pass(output, &pass)?;
            if started.elapsed() < short_pass {
                break;
            }
        }
        Ok(())
    }

    fn send(&self, input: &mut dyn Read, output: &mut dyn Write) -> io::Result<()> {
        let mut exporter = Exporter::new(self.entries(DATA_DIR));
        self.copy_live(&mut exporter, SHORT_PASS, output)?;
        exporter.checkpoint(output)?;
        self.send_rest(exporter, input, output).map(drop)
    }

    /// Waits for the end of the input and of the tasks, and runs a move's last pass.
    fn send_rest(
        &self,
        mut exporter: Exporter,
        input: &mut dyn Read,
        output: &mut dyn Write,
    ) -> io::Result<Index> {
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
        exporter.pass(output, &Pass { is_last: true, ..Pass::default() })?;
        exporter.finish(output)
    }

    fn receive(&self, input: &mut dyn Read, output: &mut dyn Write) -> io::Result<()> {
        let volumes_dir = self.jobs_dir.join(VOLUMES_DIR);
        let mut created = Vec::new();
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
