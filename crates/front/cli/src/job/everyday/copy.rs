//! `synod cp`: copies files between this machine and an instance.

use super::session::{Instance, finish};
use super::target::{Intent, ProjectArgs};
use crate::CliResult;
use crate::job::with_timeout;
use clap::Args;
use serde_json::json;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use synod_cli_base::note;
use synod_jobs_client::exec::{Builtin, FRAME_BYTES_MAX, FrameKind};
use synod_jobs_records::api::Subjects;
use synod_volume_archive::copy::{Descriptors, Destination, Packer};
use tokio::net::unix::pipe;
use tokio::sync::{mpsc, oneshot};

/// Arguments of `synod cp`.
#[derive(Args)]
pub struct CopyArgs {
    /// File or directory, here or as SERVICE:PATH. With DIR/. only the directory's contents are copied
    source: String,
    /// Its new path, or an existing directory for it, here or as SERVICE:PATH
    destination: String,
    /// Instance, counted from 1 as in Docker Compose [default: the first that is running]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..), value_name = "NUMBER")]
    index: Option<u32>,
    /// The flag of cp. Directories are always copied
    #[arg(short = 'r', short_alias = 'R', hide = true)]
    _recursive: bool,
    #[command(flatten)]
    project: ProjectArgs,
}

/// Splits `SERVICE:PATH`. As in Docker, a local path with a colon must begin with `.` or `/`.
fn split_remote(word: &str) -> Option<(&str, &str)> {
    let (service, path) = word.split_once(':').filter(|_| !word.starts_with(['.', '/']))?;
    Some((service, if path.is_empty() { "." } else { path }))
}

/// Returns the name of a copy inside a directory. It is empty if only the contents are copied.
fn name_of(source: &str) -> &str {
    let last = source.trim_end_matches('/').rsplit('/').next();
    last.filter(|name| ![".", ".."].contains(name)).unwrap_or_default()
}

impl CopyArgs {
    pub(super) async fn run(self) -> CliResult {
        let source = self.source.as_str();
        let destination = self.destination.as_str();
        if source == "-" || destination == "-" {
            return Err("`synod cp` copies no streams: use `synod exec SERVICE cat`, or tar".into());
        }
        let ((service, path), is_download) = match (split_remote(source), split_remote(destination))
        {
            (Some(remote), None) => (remote, true),
            (None, Some(remote)) => (remote, false),
            _ => return Err("exactly one path must be SERVICE:PATH, such as web:/tmp/a.txt".into()),
        };
        let finder = self.project.open(Intent::Change).await?;
        let instance = Instance::find(&finder, service, self.index, "cp").await?;
        if !is_download {
            // A node cannot tell this session from that of an `exec`.
            let subjects = Subjects::jobs(vec![instance.job.clone()]);
            with_timeout(&finder.connect, finder.jobs.confirm(&subjects)).await?;
        }

        let warnings = match is_download {
            true => download(&instance, path, destination.as_ref()).await?,
            false => upload(&instance, source, path).await?,
        };
        warnings.lines().for_each(note);
        if finder.connect.is_json() {
            let json = json!({ "job": instance.job, "source": source, "destination": destination });
            println!("{json}");
        }
        Ok(())
    }
}

async fn download(instance: &Instance, source: &str, destination: &Path) -> CliResult<String> {
    let text = |e: io::Error| e.to_string();
    let destination =
        Destination::open(destination, name_of(source).as_ref(), None).map_err(text)?;
    let (_input, frames) = instance.start(&Builtin::Pack { path: source.into() }).await?;
    let (mut reader, writer) = io::pipe().map_err(text)?;
    let unpacked = synod_task::spawn_blocking(move || {
        destination.unpack(&mut reader, &Descriptors::open()?)?;
        io::copy(&mut reader, &mut io::sink())
    });
    let sent = finish(frames, pipe::Sender::from_owned_fd(writer.into()).map_err(text)?).await;
    match (sent, unpacked.await.map_err(|e| e.to_string())?) {
        (Ok(warnings), Ok(_)) => Ok(warnings),
        (Ok(_), Err(e)) => Err(e.to_string()),
        (Err(sent), Ok(_)) => Err(format!("{}: {sent}", instance.job)),
        // The failure of either side makes the other fail.
        (Err(sent), Err(e)) => Err(format!("{e}; {}: {sent}", instance.job)),
    }
}

struct InputFrames(mpsc::Sender<Vec<u8>>);

impl Write for InputFrames {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = &bytes[..bytes.len().min(FRAME_BYTES_MAX)];
        let sent = self.0.blocking_send(FrameKind::Stdin.encode(bytes));
        sent.map(|()| bytes.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The input never ends, so the receiver succeeds only at the archive's own end.
async fn upload(instance: &Instance, source: &str, destination: &str) -> CliResult<String> {
    std::fs::metadata(source).map_err(|e| format!("{source}: {e}"))?;
    let unpack = Builtin::Unpack { path: destination.into(), name: name_of(source).into() };
    let (input, frames) = instance.start(&unpack).await?;
    let mut out = BufWriter::with_capacity(FRAME_BYTES_MAX, InputFrames(input.clone()));
    let (source, (failed, failure)) = (PathBuf::from(source), oneshot::channel());
    std::thread::spawn(move || {
        let mut on_skip =
            |path: &Path| note(&format!("skipped the special file {}", path.display()));
        match Packer::new().and_then(|packer| packer.pack(&source, &mut out, &mut on_skip)) {
            // The receiver tells why it has gone.
            Err(e) if e.kind() != io::ErrorKind::BrokenPipe => drop(failed.send(e.to_string())),
            _ => {}
        }
    });
    tokio::select! {
        done = finish(frames, tokio::io::sink()) => done.map_err(|e| format!("{}: {e}", instance.job)),
        Ok(error) = failure => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_read_as_docker_reads_them() {
        assert_eq!(split_remote("shop/web/0:/a:b"), Some(("shop/web/0", "/a:b")));
        assert_eq!(["./a:b", "/a:b", "a"].map(split_remote), [None; 3]);
        assert_eq!(["a/b", "a/b/", "a/.", "..", "/"].map(name_of), ["b", "b", "", "", ""]);
    }
}
