//! Stores the output of a dump command or of a copy of files, within its application's budget.

use super::{DumpBudget, IDLE_TIMEOUT, RemoteCommand, stall_error};
use crate::OpResult;
use crate::exec::CommandError;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::time::Instant;
use synod_backup::{BackupError, Dump, DumpWriter, PackedWriter, ProgressFn, Repository};
use synod_jobs_client::exec::{FRAME_BYTES_MAX, FrameKind, INCREMENTAL_GREETING, PauseReport};

/// Maximum length of a [`PauseReport`].
const REPORT_BYTES_MAX: u64 = 64 << 10;

/// The inner error comes from the command, the outer one from the backup target.
pub(super) type Stored = Result<Result<Dump, CommandError>, BackupError>;

pub(super) struct Output<'a> {
    command: RemoteCommand,
    budget: &'a mut DumpBudget,
    progress: ProgressFn<'a>,
    /// The time up to which the budget has been charged.
    charged_at: Instant,
    bytes: u64,
    unread: Cursor<Vec<u8>>,
    has_ended: bool,
}

impl Read for Output<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.fill_buf()?.is_empty() && !self.has_ended {
            self.unread = Cursor::new(self.receive().map_err(io::Error::other)?);
        }
        self.unread.read(buffer)
    }
}

impl<'a> Output<'a> {
    pub fn new(
        command: RemoteCommand,
        budget: &'a mut DumpBudget,
        progress: ProgressFn<'a>,
    ) -> Self {
        let charged_at = Instant::now();
        let unread = Cursor::default();
        Output { command, budget, progress, charged_at, bytes: 0, unread, has_ended: false }
    }

    fn charge(&mut self, bytes: u64) -> OpResult {
        let left = self.budget.bytes.checked_sub(bytes);
        self.budget.bytes = left.ok_or_else(|| self.budget.exceeded("size", "--dump-size"))?;
        self.bytes += bytes;
        Ok(())
    }

    /// Returns the next piece, which is empty at the end.
    fn receive(&mut self) -> OpResult<Vec<u8>> {
        let RemoteCommand { runtime, stdout, .. } = &mut self.command;
        let limit = self.budget.time.min(IDLE_TIMEOUT);
        let next = runtime.block_on(async { tokio::time::timeout(limit, stdout.recv()).await });
        let took = std::mem::replace(&mut self.charged_at, Instant::now()).elapsed();
        self.budget.time = self.budget.time.saturating_sub(took);
        match next {
            Ok(None) => {
                self.has_ended = true;
                Ok(Vec::new())
            }
            Err(_) if limit == IDLE_TIMEOUT => Err(stall_error()),
            Ok(Some(data)) if !limit.is_zero() => {
                self.charge(data.len() as u64)?;
                (self.progress)("saving a dump", self.bytes, None);
                Ok(data)
            }
            _ => Err(self.budget.exceeded("time", "--dump-time")),
        }
    }

    /// Returns the dump if the command has succeeded too. One that has ended knows best what went wrong.
    fn finish(self, dump: io::Result<Dump>) -> Result<Dump, CommandError> {
        if dump.is_ok() || self.has_ended {
            self.command.wait()?;
        }
        match dump.map_err(|e| e.to_string())? {
            Dump { bytes: 0, .. } => Err("the command wrote nothing to stdout".to_owned().into()),
            dump => Ok(dump),
        }
    }

    /// Stores the output as it is.
    pub fn store_whole(mut self, repository: &Repository) -> Stored {
        let mut writer = DumpWriter::new(repository);
        let mut buffer = vec![0; FRAME_BYTES_MAX];
        // The queue has room, so this neither waits nor discards any output.
        let _ = self.command.input.try_send(FrameKind::Stdin.encode(&[]));
        let end = loop {
            match self.read(&mut buffer) {
                Ok(count @ 1..) => writer.write(&buffer[..count])?,
                end => break end,
            };
        };
        let dump = writer.finish()?;
        Ok(self.finish(end.map(|_| dump)))
    }

    /// Stores a node's answer to an incremental request.
    pub fn store_files(mut self, writer: PackedWriter) -> Stored {
        let mut greeting = [0; INCREMENTAL_GREETING.len()];
        let greeted = self.read_exact(&mut greeting);
        if greeted.is_ok() && greeting != INCREMENTAL_GREETING {
            return Ok(self.finish(Err(io::Error::other("the node has sent no snapshot"))));
        }
        if let Err(e) = greeted.and_then(|()| self.send_index(&writer)) {
            return Ok(self.finish(Err(e)));
        }
        let mut input = BufReader::with_capacity(FRAME_BYTES_MAX, &mut self);
        let dump = writer.write(&mut input, |rest| {
            let report: PauseReport = serde_json::from_reader(Read::take(rest, REPORT_BYTES_MAX))?;
            Ok(report.warning)
        });
        // Another attempt follows if the earlier copy is damaged.
        let dump = dump.inspect_err(|_| self.budget.bytes += self.bytes)?;
        // The limit is on the size of the copy, however little of it has changed.
        let dump = dump.and_then(|dump| {
            self.charge(dump.content_bytes().saturating_sub(self.bytes))
                .map_err(io::Error::other)?;
            Ok(dump)
        });
        Ok(self.finish(dump))
    }

    /// Sends the whole input. The node sends nothing meanwhile.
    fn send_index(&mut self, writer: &PackedWriter) -> io::Result<()> {
        let mut index = Vec::new();
        writer.index().write(&mut index)?;
        for piece in index.chunks(FRAME_BYTES_MAX).chain([&[][..]]) {
            if !self.command.send(piece).map_err(io::Error::other)? {
                break;
            }
        }
        Ok(())
    }
}
