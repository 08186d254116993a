//! The part of an adoption that runs as root on Docker's machine. It keeps the journal, and reads the
//! volumes.
//!
//! **Invariants**
//! - One agent at a time serves a project, so no step of a killed command overlaps with the next run.
//! - If its command vanishes or falls silent while Docker's data is the current one, it starts the containers again.

use super::protocol::{ChunkWriter, GREETING, Report, Request};
use super::{docker, files};
use crate::CliResult;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use synod_adoption::{Journal, Phase, Source};
use synod_cli_base::note;
use synod_process::OpenFiles;
use synod_supervisor::signals::Signals;
use synod_volume_archive::{Exporter, Pass};

const JOURNALS_DIR: &str = "/var/lib/synod-adopt";
/// How long the agent of a killed command may take to stop the containers, and to start them again.
const LOCK_TIMEOUT: Duration = Duration::from_secs(180);
/// How long the containers stay stopped for a command that sends no request. A laptop that has lost its
/// network does not close its connection.
const SILENCE_MAX: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const CHUNK_BYTES: usize = 256 << 10;

struct Session {
    project: String,
    journal_path: PathBuf,
    lock: File,
    exporters: BTreeMap<usize, Exporter>,
    /// Whether [`Journal::may_resume`] holds for the last journal that this session has recorded.
    has_paused: bool,
}

fn at(path: &Path) -> impl Fn(io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}

/// Describes the files that any process has open. A write through a mapping need not change a file's
/// times, so the next pass must read such a file again.
fn live_pass() -> io::Result<Pass> {
    let before = Pass::default();
    let OpenFiles { mapped, protected, open, .. } =
        OpenFiles::of_descendants(&[rustix::process::Pid::INIT])?;
    Ok(Pass { mapped, protected, open, is_async: true, has_unlisted: true, ..before })
}

impl Session {
    fn open(project: String) -> CliResult<Session> {
        synod_jobs_placement::validate_name("application", &project)?;
        docker::check_engine()?;

        let dir = Path::new(JOURNALS_DIR);
        let lock_path = dir.join(format!("{project}.lock"));
        let open = |()| File::options().create(true).append(true).open(&lock_path);
        let mut lock = fs::create_dir_all(dir).and_then(open).map_err(at(&lock_path))?;

        let began = Instant::now();
        if lock.try_lock().is_err() {
            note(&format!("waiting for another command that adopts {project}"));
        }
        while lock.try_lock().is_err() {
            if began.elapsed() > LOCK_TIMEOUT {
                let holder = fs::read_to_string(&lock_path).unwrap_or_default();
                return Err(format!(
                    "another command is adopting {project}. If it has lost its connection, run `sudo kill -9 {holder}` on Docker's machine"
                ));
            }
            std::thread::sleep(POLL_INTERVAL);
        }

        let signed = lock.set_len(0).and_then(|()| write!(lock, "{}", std::process::id()));
        signed.map_err(at(&lock_path))?;

        Ok(Session {
            journal_path: dir.join(format!("{project}.json")),
            project,
            lock,
            exporters: BTreeMap::new(),
            has_paused: false,
        })
    }

    fn journal(&self) -> CliResult<Option<Journal>> {
        let read = fs::read(&self.journal_path);
        match read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(at(&self.journal_path)),
        }
    }

    fn record(&mut self, journal: &Journal) -> CliResult {
        let partial = self.journal_path.with_extension("new");
        let write = || {
            let mut file = File::create(&partial)?;
            file.write_all(json!(journal).to_string().as_bytes())?;
            file.sync_all()?;
            fs::rename(&partial, &self.journal_path)?;
            File::open(JOURNALS_DIR)?.sync_all()
        };
        write().map_err(at(&self.journal_path))?;

        self.has_paused = journal.may_resume();
        Ok(())
    }

    fn resume(&mut self) -> CliResult {
        let journal = self.journal()?.ok_or("the journal of the adoption has vanished")?;
        if !journal.may_resume() {
            return Err(
                "the cluster may run the services, so Docker's containers stay stopped".into()
            );
        }

        docker::start(&journal.stopped, &journal.dormant)?;
        self.record(&Journal { phase: Phase::Resumed, ..journal })
    }

    /// Returns the directory for each volume of a pass. Only the last pass has the single files.
    fn directories(
        &self,
        sources: BTreeMap<String, Source>,
        is_last: bool,
    ) -> CliResult<Vec<(String, PathBuf)>> {
        let mut directories = Vec::new();
        for (volume, source) in sources {
            let Some(name) = &source.file else {
                directories.push((volume, source.path.into()));
                continue;
            };

            let dir = self.staging_dir().join(&volume);
            files::prepare(&source, &dir).map_err(|e| format!("{}: {e}", source.path))?;
            if is_last {
                files::stage(&source, &dir.join(name))?;
            }
            directories.push((volume, dir));
        }
        Ok(directories)
    }

    /// Returns the directory in which the volumes of single files are assembled.
    fn staging_dir(&self) -> PathBuf {
        Path::new(JOURNALS_DIR).join(format!("{}.files", self.project))
    }

    fn pass(
        &mut self,
        stream: usize,
        directories: Vec<(String, PathBuf)>,
        is_last: bool,
        out: &mut dyn Write,
    ) -> io::Result<()> {
        let mut exporter =
            self.exporters.remove(&stream).unwrap_or_else(|| Exporter::new(directories));

        if is_last {
            exporter.pass(out, &Pass { is_last, ..Pass::default() })?;
            return exporter.finish(out).map(drop);
        }

        exporter.pass(out, &live_pass()?)?;
        exporter.checkpoint(out)?;
        self.exporters.insert(stream, exporter);
        Ok(())
    }

    fn answer(&mut self, request: Request, out: &mut dyn Write) -> CliResult<Value> {
        match request {
            Request::Open(_) => return Err("the project is open already".into()),
            Request::Inspect => {
                let engine = docker::engine(&self.project)?;
                return Ok(json!(Report { journal: self.journal()?, engine }));
            }
            Request::Record(journal) => self.record(&journal)?,
            Request::Stop(tiers) => docker::stop(&tiers, &self.lock)?,
            Request::Resume => self.resume()?,
            Request::SaveImage(image) => docker::save_image(&image, out)?,
            Request::Pass { stream, sources, is_last } => {
                let directories = self.directories(sources, is_last)?;
                self.pass(stream, directories, is_last, out).map_err(|e| e.to_string())?;
            }
        }
        Ok(Value::Null)
    }
}

fn serve(session: &mut Option<Session>) -> io::Result<()> {
    // The standard handle would search every chunk for the end of a line.
    let stdout = File::from(rustix::io::fcntl_dupfd_cloexec(io::stdout(), 0)?);
    writeln!(&stdout, "{GREETING}")?;

    let mut out = BufWriter::with_capacity(CHUNK_BYTES, ChunkWriter(stdout));
    let (sender, lines) = mpsc::sync_channel(1);
    std::thread::spawn(move || io::stdin().lines().try_for_each(|line| sender.send(line)));

    loop {
        let is_down = session.as_ref().is_some_and(|session| session.has_paused);
        let line = if is_down { lines.recv_timeout(SILENCE_MAX).ok() } else { lines.recv().ok() };
        let Some(line) = line else { return Ok(()) };

        let result = match (serde_json::from_str(&line?)?, session.as_mut()) {
            (request, Some(session)) => session.answer(request, &mut out),
            (Request::Open(project), None) => Session::open(project).map(|opened| {
                *session = Some(opened);
                Value::Null
            }),
            (_, None) => Err("no project is open".into()),
        };
        out.flush()?;
        out.get_mut().end(&result)?;
    }
}

/// Answers the requests on stdin until it ends.
pub fn run() -> CliResult {
    // Ctrl-C and a closed terminal end the command, and so the input. The agent has to outlive them.
    let runtime = crate::runtime()?;
    let _signals = runtime.block_on(async { Signals::listen() })?;

    let mut session = None;
    let served = serve(&mut session);

    if let Some(session) = &session {
        let _ = fs::remove_dir_all(session.staging_dir());
    }
    if let Some(mut session) = session.filter(|session| session.has_paused) {
        session.resume()?;
        note(&format!("the adoption has ended early, so Docker runs {} again", session.project));
    }
    served.or_else(|e| if e.kind() == ErrorKind::BrokenPipe { Ok(()) } else { Err(e.to_string()) })
}
