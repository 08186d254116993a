//! The messages of `synod job exec`. A task's shim outlives an upgrade, so frame kinds can only be
//! added.

use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

/// Maximum bytes in a frame.
pub const FRAME_BYTES_MAX: usize = 32 << 10;

/// How long the client of [`VolumeOperation::ReceiveChanges`] may send neither input nor a ping.
pub const MOVER_SILENCE_MAX: std::time::Duration = std::time::Duration::from_secs(20);

/// The socket in a task's directory.
pub const SOCKET: &str = "exec";

/// The directory of all volumes, next to the task directories.
pub const VOLUMES_DIR: &str = "volumes";

/// A command to run, and its task.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct ExecRequest {
    /// The run, `JOB.TASK.TOKEN`.
    pub run: String,
    /// The program and its arguments.
    pub command: Vec<String>,
    /// The terminal, if the command gets one.
    pub terminal: Option<Terminal>,
}

/// A command that the shim provides itself, so that the image needs no tools. It travels as the words
/// of [`ExecRequest::command`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Builtin {
    /// Starts the program of an [attached](crate::Job::is_attached) task, with this session's streams.
    Attach,
    /// Runs a command in a container as `USER[:GROUP]`.
    AsUser { user: String, command: Vec<String> },
    /// Writes an archive of a file or directory.
    Pack { path: String },
    /// Reads an archive. If `path` is a directory, the copy goes into it, under `name` unless that is
    /// empty.
    Unpack { path: String, name: String },
    /// Connects the streams to a TCP port of the task.
    Connect { port: u16 },
    /// Checks the SQLite databases below these directories, and writes a [`SqliteReport`] as JSON.
    /// `known` has the `databases` of an earlier report.
    CheckSqlite { dirs: Vec<String>, known: Vec<String> },
}

/// The result of [`Builtin::CheckSqlite`].
#[derive(Serialize, Deserialize, Debug, Default)]
pub struct SqliteReport {
    /// The number of databases that have passed.
    pub intact: u64,
    /// The first damaged database, with its fault.
    pub damaged: Option<String>,
    /// The first path that could not be checked, with the reason.
    pub unchecked: Option<String>,
    /// The paths of as many databases as fit into the next request.
    #[serde(default)]
    pub databases: Vec<String>,
}

/// The beginning of the first word of a [`Builtin`].
const BUILTIN_PREFIX: &str = "synod:";

impl Builtin {
    /// Returns the words of the command.
    pub fn to_command(&self) -> Vec<String> {
        let (name, arguments) = match self {
            Builtin::Attach => ("attach", Vec::new()),
            Builtin::AsUser { user, command } => {
                ("as-user", [user].into_iter().chain(command).cloned().collect())
            }
            Builtin::Pack { path } => ("pack", vec![path.clone()]),
            Builtin::Unpack { path, name } => ("unpack", vec![path.clone(), name.clone()]),
            Builtin::Connect { port } => ("connect", vec![port.to_string()]),
            Builtin::CheckSqlite { dirs, known } => {
                ("check-sqlite", [dirs.clone(), vec!["--".to_owned()], known.clone()].concat())
            }
        };
        [format!("{BUILTIN_PREFIX}{name}")].into_iter().chain(arguments).collect()
    }

    /// Returns `None` for an ordinary command.
    pub fn parse(command: &[String]) -> Option<Builtin> {
        let (name, arguments) = command.split_first()?;
        Some(match (name.strip_prefix(BUILTIN_PREFIX)?, arguments) {
            ("attach", []) => Builtin::Attach,
            ("as-user", [user, command @ ..]) if !command.is_empty() => {
                Builtin::AsUser { user: user.clone(), command: command.to_vec() }
            }
            ("pack", [path]) => Builtin::Pack { path: path.clone() },
            ("unpack", [path, name]) => Builtin::Unpack { path: path.clone(), name: name.clone() },
            ("connect", [port]) => Builtin::Connect { port: port.parse().ok()? },
            ("check-sqlite", words) => {
                let mut lists = words.splitn(2, |word| word == "--").map(<[String]>::to_vec);
                Builtin::CheckSqlite {
                    dirs: lists.next()?,
                    known: lists.next().unwrap_or_default(),
                }
            }
            _ => return None,
        })
    }
}

/// An administrator's request to a node or worker, sent like an [`ExecRequest`]. The response is the
/// JSON of the running commands, or of the one that was ended.
#[derive(Serialize, Deserialize, Clone, Debug)]
#[serde(rename_all = "snake_case")]
pub enum ShellsRequest {
    List {},
    End { id: String },
}

/// An administrator's request to copy or delete the directories of volumes, sent like an
/// [`ExecRequest`]. The node's agent serves it at a [`SOCKET`] next to the task directories.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct VolumeRequest {
    pub operation: VolumeOperation,
    pub node: String,
    /// The start time in the node's offer. A restored copy of a cluster shares the original's
    /// secrets, and must not act on the original's node of the same name.
    pub started_ms: u64,
    pub volumes: Vec<synod_jobs_records::VolumeId>,
    /// For a snapshot: the node answers [`INCREMENTAL_GREETING`], and reads the index of an earlier copy.
    /// It then sends the changes, the new index and a [`PauseReport`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_incremental: bool,
}

/// The first output of a node that makes an incremental snapshot.
pub const INCREMENTAL_GREETING: &[u8] = b"synod update 1\n";

/// The last output of an incremental snapshot.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct PauseReport {
    /// Set if the pause was near its limit.
    pub warning: Option<String>,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum VolumeOperation {
    /// Sends the files as they were at one moment, for which the volumes' tasks are paused.
    Snapshot,
    /// Sends a snapshot of directories that no record assigns to the node.
    ReadOrphan,
    /// Sends the files and a checkpoint. At the end of the input, waits until no task uses the
    /// volumes, and sends the rest.
    Send,
    /// Creates the directories from the input. Answers a checkpoint with one byte of output.
    Receive,
    /// Like `Send`, but first reads a standby's index, and sends only what that lacks. An empty frame stands
    /// for the checkpoint. The new index and the time follow the stream.
    SendChanges,
    /// Sends the index of a standby on this node and an empty frame. Then applies the output of
    /// `SendChanges`, and creates the directories from the standby.
    ReceiveChanges { id: u64 },
    /// Deletes the directories if their volumes now have those with this creation time.
    DeleteReplaced { by_ms: u64 },
    /// Reads the last update's token of eight bytes, or zeros and the standby's index. Sends a snapshot's
    /// changes, the new index (an empty one if nothing has changed), a token and a [`StandbyPause`]. The
    /// standby's own node may ask for this too.
    UpdateStandby { id: u64 },
    /// Creates the directories from a standby on this node, and prints the time of its copy.
    PromoteStandby { id: u64 },
    /// Creates the directories from this node's part of a restore point.
    RestorePoint { id: u64 },
    /// Reads a proposal of a project's files for one volume, and prints their comparison, both in JSON.
    CompareProjectFiles,
}

/// The pause whose state a snapshot has.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, Default)]
pub struct StandbyPause {
    pub at_ms: u64,
    pub took_ms: u64,
}

/// A command that runs in a task.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct Shell {
    pub id: String,
    pub job: String,
    pub task: u32,
    /// `None` in a cluster without users.
    pub user: Option<String>,
    pub address: String,
    pub command: Vec<String>,
    pub since_ms: u64,
}

/// A client's terminal.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Terminal {
    /// The value of `TERM`.
    pub kind: String,
    /// Its rows and columns.
    pub size: (u16, u16),
}

/// The kind of a frame. A frame is this byte, a length of four bytes in network order, and the data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FrameKind {
    /// From the node to the shim: an [`ExecRequest`] in JSON. Always the first frame.
    Start = 0,
    /// Input. An empty frame signals EOF.
    Stdin = 1,
    /// The terminal's new rows and columns, two bytes each in network order.
    Resize = 2,
    /// Output.
    Stdout = 3,
    /// Error output.
    Stderr = 4,
    /// The exit code in one byte. Always the last frame.
    Exit = 5,
    /// A keepalive without data.
    Ping = 6,
}

impl FrameKind {
    /// Builds a frame.
    pub fn encode(self, data: &[u8]) -> Vec<u8> {
        [&[self as u8][..], &(data.len() as u32).to_be_bytes()[..], data].concat()
    }

    /// Reads the next frame of a known kind.
    pub async fn read(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<(FrameKind, Vec<u8>)> {
        use FrameKind::*;
        loop {
            let number = reader.read_u8().await?;
            let length = reader.read_u32().await? as usize;
            if length > FRAME_BYTES_MAX {
                return Err(io::Error::other(format!("a frame exceeds {FRAME_BYTES_MAX} bytes")));
            }
            let mut data = vec![0; length];
            reader.read_exact(&mut data).await?;
            let kinds = [Start, Stdin, Resize, Stdout, Stderr, Exit, Ping];
            if let Some(kind) = kinds.into_iter().find(|kind| *kind as u8 == number) {
                return Ok((kind, data));
            }
        }
    }
}

/// Starts a command in the task whose directory is `dir`. The connection then carries frames.
pub async fn connect(dir: &Path, request: &impl Serialize) -> io::Result<UnixStream> {
    let stream =
        with_short_path(dir, SOCKET, |path| std::os::unix::net::UnixStream::connect(path))?;
    stream.set_nonblocking(true)?;
    let mut stream = UnixStream::from_std(stream)?;
    stream.write_all(&FrameKind::Start.encode(&serde_json::to_vec(request)?)).await?;
    Ok(stream)
}

/// Calls `action` with a short path to a socket in `dir`, since the real path may exceed the limit
/// for socket addresses.
pub fn with_short_path<T>(
    dir: &Path,
    name: &str,
    action: impl FnOnce(&Path) -> io::Result<T>,
) -> io::Result<T> {
    let dir = File::open(dir)?;
    action(Path::new(&format!("/proc/self/fd/{}/{name}", dir.as_raw_fd())))
}
