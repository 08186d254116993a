//! Runs an additional command in a task, for `synod job exec`.
//!
//! The task's shim starts the command, because only the shim has the task's environment and the
//! command must end with the task. The shim listens on a socket in the task's directory, and the
//! node authorizes every connection to it.
//!
//! **Invariant**: a command sees the end of its input only if the client has sent it. If the client
//! disconnects earlier, the command is killed first, or it might commit half of a dump.

use crate::builtins::{BUILTIN_COMMAND, MainProcess};
use crate::shim::LaunchSpec;
use rustix::process::Signal;
use rustix::termios::{Winsize, tcsetwinsize};
use std::convert::Infallible;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use synod_jobs::exec::{
    Builtin, ExecRequest, FRAME_BYTES_MAX, FrameKind, SOCKET, Terminal, with_short_path,
};
use synod_jobs_containers::{ExecDir, ExecProcess};
use synod_oci::User;
use synod_process::{EXIT_NOT_EXECUTABLE, Program, Tracking};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf, pipe};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Mutex;
use tokio::task::JoinSet;

/// Maximum sessions in one task.
const SESSIONS_MAX: usize = 16;
/// Timeout for the first frame.
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for more output after the command has exited.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);
/// The interval between pings, which detect a disconnected client.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// Exit codes above this mean termination by a signal.
const SIGNAL_EXIT_BASE: i32 = 128;

/// Opens the socket of the task in `dir`.
pub(crate) fn listen(dir: &Path) -> io::Result<UnixListener> {
    let listener = with_short_path(dir, SOCKET, |path| UnixListener::bind(path))?;
    fs::set_permissions(dir.join(SOCKET), Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Serves a task's sessions, which end when the future is dropped.
pub(crate) async fn serve(
    listener: Option<UnixListener>,
    exec_args: &[String],
    spec: &LaunchSpec,
) -> Infallible {
    let mut sessions = JoinSet::new();
    while let Some(listener) = &listener
        && let Ok((stream, _)) = listener.accept().await
    {
        while sessions.try_join_next().is_some() {}
        let is_full = sessions.len() >= SESSIONS_MAX;
        sessions.spawn(synod_task::boxed(session(
            stream,
            exec_args.to_vec(),
            spec.clone(),
            is_full,
        )));
    }
    std::future::pending().await
}

/// Reads a connection's first frame.
pub(crate) async fn read_request(
    stream: UnixStream,
) -> io::Result<(ExecRequest, OwnedReadHalf, Client)> {
    let (mut from, to) = stream.into_split();
    let (_, request) = tokio::time::timeout(START_TIMEOUT, FrameKind::read(&mut from)).await??;
    Ok((serde_json::from_slice(&request)?, from, Client(Mutex::new(to))))
}

async fn session(
    stream: UnixStream,
    exec_args: Vec<String>,
    spec: LaunchSpec,
    is_full: bool,
) -> io::Result<()> {
    let (request, from, client) = read_request(stream).await?;
    let started = if is_full {
        Err(io::Error::other(format!(
            "the task has reached its limit of {SESSIONS_MAX} exec sessions"
        )))
    } else {
        // Dropping the command closes this process's copies of the child's pipe ends.
        command_for(&request, &exec_args, &spec).and_then(|(mut command, files)| {
            let streams = Streams::open(&mut command, request.terminal.as_ref())?;
            Ok((streams, Program::start(&mut command, Tracking::Group)?, files))
        })
    };
    let code = match started {
        Ok((streams, program, _files)) => streams.relay(&program, from, &client).await?,
        Err(e) => {
            client
                .send(FrameKind::Stderr, format!("cannot start the command: {e}\n").as_bytes())
                .await?;
            EXIT_NOT_EXECUTABLE
        }
    };
    client.send(FrameKind::Exit, &[code as u8]).await
}

/// Builds a command that has the task's user, environment, directory and limits, and the files that it
/// needs.
fn command_for(
    request: &ExecRequest,
    exec_args: &[String],
    spec: &LaunchSpec,
) -> io::Result<(Command, Option<ExecDir>)> {
    let (user, words) = match Builtin::parse(&request.command) {
        None => (None, request.command.clone()),
        Some(Builtin::AsUser { user, command }) => (Some(user), command),
        Some(Builtin::Attach) => return Err(io::Error::other("the task's program has started")),
        Some(_) => {
            let own = ["/proc/self/exe"].into_iter().chain(BUILTIN_COMMAND).map(str::to_owned);
            let container =
                spec.pid_file.iter().map(|file| format!("--pid-file={}", file.display()));
            let words = ["--".to_owned()].into_iter().chain(request.command.iter().cloned());
            let argv = Vec::from_iter(own.chain(container).chain(words));
            return Ok((spec.command_for(exec_args, &argv)?, None));
        }
    };
    let process = ExecProcess {
        command: &words,
        user: user.map(|name| resolve_user(spec, &name)).transpose()?,
        terminal: request.terminal.as_ref().map(|terminal| terminal.kind.as_str()),
        ..ExecProcess::default()
    };

    let mut argv = spec.container_exec.clone();
    let container = argv.pop();
    let is_crun = spec.uses_crun();
    let mut files = None;
    if let Some(bundle) = spec.pid_file.as_deref().and_then(Path::parent).filter(|_| is_crun) {
        argv.push(files.insert(ExecDir::create(bundle)?).process_option(bundle, &process)?);
    } else if container.is_some() {
        argv.extend(runc_options(&process));
    }

    argv.extend(container.into_iter().chain(words));
    let mut command = spec.command_for(exec_args, &argv)?;
    command.envs(request.terminal.iter().map(|terminal| ("TERM", &terminal.kind)));
    Ok((command, files))
}

pub(crate) fn resolve_user(spec: &LaunchSpec, name: &str) -> io::Result<User> {
    let no_container = || io::Error::other("only a service with an image can switch the user");
    let pid_file = spec.pid_file.as_deref().ok_or_else(no_container)?;
    MainProcess::find(pid_file)?.resolve_user(name)
}

fn runc_options(process: &ExecProcess<'_>) -> Vec<String> {
    let mut options = Vec::new();
    if let Some(User { uid, gid, groups, home }) = &process.user {
        options.extend([format!("--user={uid}:{gid}"), format!("--env=HOME={home}")]);
        options.extend(groups.iter().map(|gid| format!("--additional-gids={gid}")));
    }
    if let Some(kind) = process.terminal {
        options.extend(["--tty".to_owned(), format!("--env=TERM={kind}")]);
    }
    options
}

pub(crate) struct Client(Mutex<OwnedWriteHalf>);

impl Client {
    pub async fn send(&self, kind: FrameKind, data: &[u8]) -> io::Result<()> {
        self.0.lock().await.write_all(&kind.encode(data)).await
    }
}

/// This process's ends of a command's standard streams.
pub(crate) struct Streams {
    input: pipe::Sender,
    stdout: pipe::Receiver,
    /// `None` with a terminal, which has only one output stream.
    stderr: Option<pipe::Receiver>,
    terminal: Option<OwnedFd>,
}

fn nonblocking(file: OwnedFd) -> io::Result<OwnedFd> {
    rustix::io::ioctl_fionbio(&file, true)?;
    Ok(file)
}

impl Streams {
    /// Connects a command to pipes, or to a terminal.
    pub fn open(command: &mut Command, terminal: Option<&Terminal>) -> io::Result<Streams> {
        let master = terminal.map(|terminal| attach_terminal(command, terminal.size));
        let master = master.transpose()?;
        let (input, stdout, stderr) = match &master {
            Some(master) => (master.try_clone()?, master.try_clone()?, None),
            None => {
                let stdin = io::pipe()?;
                let stdout = io::pipe()?;
                let stderr = io::pipe()?;
                command.stdin(stdin.0).stdout(stdout.1).stderr(stderr.1);
                (stdin.1.into(), stdout.0.into(), Some(OwnedFd::from(stderr.0)))
            }
        };
        let receiver = |file: OwnedFd| pipe::Receiver::from_owned_fd_unchecked(nonblocking(file)?);
        Ok(Streams {
            input: pipe::Sender::from_owned_fd_unchecked(nonblocking(input)?)?,
            stdout: receiver(stdout)?,
            stderr: stderr.map(receiver).transpose()?,
            terminal: master,
        })
    }

    /// Returns the exit code, or an error if the client disconnected first.
    pub async fn relay(
        self,
        program: &Program,
        reader: OwnedReadHalf,
        client: &Client,
    ) -> io::Result<i32> {
        // Declared first, so that it is closed last if this future is dropped.
        let mut input = Some(self.input);
        let Streams { stdout, stderr, terminal, .. } = self;
        let finished = async {
            tokio::try_join!(
                copy_output(Some(stdout), FrameKind::Stdout, program, client),
                copy_output(stderr, FrameKind::Stderr, program, client)
            )?;
            program.wait_for_exit().await
        };
        let status = tokio::select! {
            status = finished => status,
            error = copy_input(reader, &mut input, terminal.as_ref()) => Err(error),
            error = ping(client) => Err(error),
        };
        if status.is_err() {
            // A container runtime forwards a signal only to the command's first process.
            if input.is_some() && terminal.is_none() {
                program.kill();
            }
            program.terminate(Signal::HUP);
            program.wait_for_exit().await?;
        }
        let status = status?;
        Ok(status.code().unwrap_or_else(|| SIGNAL_EXIT_BASE + status.signal().unwrap_or(0)))
    }
}

async fn ping(client: &Client) -> io::Error {
    loop {
        tokio::time::sleep(PING_INTERVAL).await;
        if let Err(e) = client.send(FrameKind::Ping, &[]).await {
            return e;
        }
    }
}

async fn copy_output(
    pipe: Option<pipe::Receiver>,
    kind: FrameKind,
    program: &Program,
    client: &Client,
) -> io::Result<()> {
    let Some(mut pipe) = pipe else { return Ok(()) };
    let mut bytes = vec![0; FRAME_BYTES_MAX];
    loop {
        // A process in the background may hold the pipe open.
        let drained = async {
            let _ = program.wait_for_exit().await;
            tokio::time::sleep(DRAIN_TIMEOUT).await;
        };
        // A terminal reports EOF as an error.
        let count = tokio::select! {
            biased;
            read = pipe.read(&mut bytes) => read.unwrap_or(0),
            () = drained => 0,
        };
        if count == 0 {
            return Ok(());
        }
        client.send(kind, &bytes[..count]).await?;
    }
}

/// Forwards the client's frames until it disconnects. Closes `input` at the client's EOF.
async fn copy_input(
    mut reader: OwnedReadHalf,
    input: &mut Option<pipe::Sender>,
    terminal: Option<&OwnedFd>,
) -> io::Error {
    loop {
        let (kind, data) = match FrameKind::read(&mut reader).await {
            Ok(frame) => frame,
            Err(e) => return e,
        };
        if let (FrameKind::Resize, Some(terminal), &[a, b, c, d]) = (kind, terminal, &data[..]) {
            let _ = resize(terminal, (u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d])));
        } else if kind == FrameKind::Stdin
            && let Some(pipe) = input
            && (data.is_empty() || pipe.write_all(&data).await.is_err())
        {
            *input = None;
        }
    }
}

fn resize(terminal: &OwnedFd, (ws_row, ws_col): (u16, u16)) -> io::Result<()> {
    Ok(tcsetwinsize(terminal, Winsize { ws_row, ws_col, ws_xpixel: 0, ws_ypixel: 0 })?)
}

/// Connects a command to a new pseudoterminal, and returns its master.
fn attach_terminal(command: &mut Command, size: (u16, u16)) -> io::Result<OwnedFd> {
    let open =
        |path: &str| File::options().read(true).write(true).custom_flags(libc::O_NOCTTY).open(path);
    let master = OwnedFd::from(open("/dev/ptmx")?);
    let slave = open(&format!("/dev/pts/{}", unlock(&master)?))?;
    resize(&master, size)?;
    command.stdin(slave.try_clone()?).stdout(slave.try_clone()?).stderr(Stdio::from(slave));
    Ok(master)
}

/// Connects a command to a new pseudoterminal, and returns its output.
pub(crate) fn output_terminal(command: &mut Command) -> io::Result<pipe::Receiver> {
    pipe::Receiver::from_owned_fd_unchecked(nonblocking(attach_terminal(command, (24, 80))?)?)
}

/// Unlocks a pseudoterminal, and returns its number.
#[allow(unsafe_code)]
fn unlock(master: &OwnedFd) -> io::Result<libc::c_uint> {
    let (master, mut number): (_, libc::c_uint) = (master.as_raw_fd(), 0);
    // SAFETY: the descriptor is open, and `TIOCGPTN` writes one `c_uint`.
    let failed = unsafe {
        libc::unlockpt(master) != 0 || libc::ioctl(master, libc::TIOCGPTN, &raw mut number) != 0
    };
    if failed { Err(io::Error::last_os_error()) } else { Ok(number) }
}

/// Makes stdin this process's controlling terminal, if it is a terminal.
pub(crate) fn set_controlling_terminal() -> io::Result<()> {
    use rustix::process::{getpgid, getppid, ioctl_tiocsctty, setpgid, setsid};
    if rustix::termios::isatty(io::stdin()) {
        // The leader of a process group cannot start a session.
        setpgid(None, Some(getpgid(getppid())?))?;
        setsid()?;
        ioctl_tiocsctty(io::stdin())?;
    }
    Ok(())
}
