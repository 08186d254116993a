//! Sends a base backup and its WAL to a new volume. The script of `deploy/postgres.yaml` replays them
//! before the database starts, so a restore needs neither the gateway nor the nodes' backup settings.

use crate::load::Loader;
use crate::transfer::Metered;
use crate::volumes::RemoteCommand;
use crate::{Context, OpResult};
use serde_json::json;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use synod_backup::Repository;
use synod_backup::wal_archive::{WalArchive, Window};
use synod_base::printable;
use synod_formats::{format_timestamp_ms, parse_timestamp};
use synod_jobs_client::exec::{FRAME_BYTES_MAX, VolumeOperation};
use synod_jobs_records::{Job, VolumeSwitch, WAL_ARCHIVE_SCRIPT, volume_label};
use synod_jobs_rules::volumes::databases::Script;

/// The most output that is read when the script is asked for a time.
const ANSWER_BYTES_MAX: usize = 64;

/// Reads the windows of the archive that a database has written in this cluster.
pub(super) fn windows(repository: &Repository, cluster: &str, job: &Job) -> OpResult<Vec<Window>> {
    WalArchive::new(repository, cluster, job.application_name(), &job.name)
        .and_then(|archive| archive.windows())
        .map_err(|e| printable(&format!("cannot read the WAL archive: {e}")))
}

pub(crate) struct Replay {
    pub window: Window,
    /// `None` stands for the end of the archive.
    time_ms: Option<u64>,
    files: Vec<String>,
}

impl Replay {
    /// Fails if the window's WAL has a gap.
    pub fn new(window: Window, time_ms: Option<u64>) -> OpResult<Replay> {
        let files = window.files(time_ms.is_none()).map_err(|e| printable(&e.to_string()))?;
        Ok(Replay { window, time_ms, files })
    }

    pub fn until_end(window: Window) -> Result<Replay, synod_backup::BackupError> {
        let files = window.files(true)?;
        Ok(Replay { window, time_ms: None, files })
    }

    pub fn write_tar(&self, out: impl Write) -> io::Result<()> {
        let window = &self.window;
        let mut tar = tar::Builder::new(out);
        let header = |length| {
            let mut header = tar::Header::new_gnu();
            header.set_size(length);
            header.set_mode(0o600);
            header.set_uid(0);
            header.set_gid(0);
            header
        };
        let request = json!({
            "base": window.label(), "timeline": window.later_timeline(), "mark": window.mark,
            "time_ms": self.time_ms,
        });
        let request = request.to_string().into_bytes();
        tar.append_data(&mut header(request.len() as u64), "replay/request.json", &request[..])?;
        for name in &self.files {
            let Some((length, pieces)) = window.read(name).map_err(io::Error::other)? else {
                continue;
            };
            let content = Pieces { rest: pieces, current: io::Cursor::default() };
            tar.append_data(&mut header(length), format!("replay/{name}"), content)?;
        }
        if let Some((name, content)) = window.open_segment(&self.files) {
            tar.append_data(&mut header(content.len() as u64), format!("replay/{name}"), content)?;
        }
        tar.finish()
    }

    /// Returns the major version of PostgreSQL, after which pgBackRest names the WAL's directory.
    pub fn major(&self) -> Option<u32> {
        let mut archived = self.files.iter().filter_map(|name| name.strip_prefix("archive/db/"));
        archived.find_map(|name| name.split_once('-')?.0.parse().ok())
    }

    /// Fills the directory of a switch, and authenticates each file on the way.
    pub fn send(&self, context: &Context, loader: &Loader<'_>, switch: &VolumeSwitch) -> OpResult {
        let label = switch.copies().first().map(|id| volume_label(&id.key())).unwrap_or_default();
        context.note(&format!("restoring the files and the WAL of {label} to {}", switch.node));
        let request = (VolumeOperation::Receive, switch.copies());
        let progress = context.progress();
        let remote =
            RemoteCommand::start_transfer(context, &loader.view()?, &switch.node, request)?;
        let mut out = BufWriter::with_capacity(FRAME_BYTES_MAX, Metered::new(remote, &progress));
        let (reader, writer) = io::pipe().map_err(|e| e.to_string())?;
        let written = std::thread::scope(|scope| {
            let packer = scope.spawn(|| self.write_tar(writer));
            let sent = synod_volume_archive::from_tar(reader, &label, 0, &mut out);
            packer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).and(sent)
        });
        out.into_parts().0.finish(written, Path::new("the WAL archive")).map(drop)
    }
}

/// Reads the pieces of a file as one.
struct Pieces<I> {
    rest: I,
    current: io::Cursor<Vec<u8>>,
}

impl<I: Iterator<Item = Result<Vec<u8>, synod_backup::BackupError>>> io::Read for Pieces<I> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while io::BufRead::fill_buf(&mut self.current)?.is_empty() {
            let Some(piece) = self.rest.next() else { break };
            self.current = io::Cursor::new(piece.map_err(io::Error::other)?);
        }
        self.current.read(buffer)
    }
}

/// Asks an instance for the moment that its replay has reached.
pub(super) fn reached(
    context: &Context,
    loader: &Loader<'_>,
    instance: (&str, u32),
) -> OpResult<String> {
    let command = format!("python3 {WAL_ARCHIVE_SCRIPT} reached");
    let script = Script { command, input: String::new() };
    let time = crate::cluster::with_retries(|| {
        let mut command = RemoteCommand::start(context, &loader.view()?, instance, &script)?;
        let mut answer = Vec::new();
        while answer.len() < ANSWER_BYTES_MAX
            && let Some(piece) = command.next_output()?
        {
            answer.extend(piece);
        }
        parse_timestamp(String::from_utf8_lossy(&answer).trim())
            .ok_or_else(|| "no answer".to_owned())
    });
    time.map(format_timestamp_ms)
        .map_err(|e| format!("it runs, but does not say which moment it has reached: {e}"))
}
