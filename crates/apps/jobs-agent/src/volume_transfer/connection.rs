//! Blocking streams over the frames of one connection.

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use synod_jobs::exec::{FRAME_BYTES_MAX, FrameKind};

/// The interval between pings, which tell the client that a long pass is still running.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// The time after which a client that neither reads nor writes counts as gone.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Maximum output in one system call. Each call wakes the relay.
const BATCH_BYTES_MAX: usize = 16 * FRAME_BYTES_MAX;

pub(super) struct Connection {
    stream: UnixStream,
    /// Keeps the frames of two threads apart.
    sending: Mutex<()>,
}

impl Connection {
    pub fn new(stream: UnixStream) -> io::Result<Connection> {
        stream.set_nonblocking(false)?;
        stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
        stream.set_write_timeout(Some(IDLE_TIMEOUT))?;
        Ok(Connection { stream, sending: Mutex::default() })
    }

    fn send(&self, kind: FrameKind, data: &[u8]) -> io::Result<()> {
        self.send_frames(&kind.encode(data))
    }

    fn send_frames(&self, frames: &[u8]) -> io::Result<()> {
        let _turn = self.sending.lock().unwrap_or_else(PoisonError::into_inner);
        (&self.stream).write_all(frames)
    }

    /// Shortens the time after which the client counts as gone.
    pub fn limit_silence(&self, limit: Duration) -> io::Result<()> {
        self.stream.set_read_timeout(Some(limit))?;
        self.stream.set_write_timeout(Some(limit))
    }

    /// Takes the pings that have arrived, or waits for one. The client's input must not have begun.
    pub fn await_pings(&self) -> io::Result<()> {
        let mut frames = BufReader::new(&self.stream);
        let ping = FrameKind::Ping.encode(&[]);
        let mut frame = ping.clone();
        loop {
            frames.read_exact(&mut frame)?;
            if frame != ping {
                return Err(io::Error::other("the client sent its input too early"));
            }
            if frames.buffer().is_empty() {
                return Ok(());
            }
        }
    }

    /// Tells the client, with an empty frame, that no more output comes until it has acted.
    pub fn end_part(&self, output: &mut dyn Write) -> io::Result<()> {
        output.flush()?;
        self.send(FrameKind::Stdout, &[])
    }

    /// Runs `work` with the client's input and output, and sends its result as an exit code.
    pub fn run(&self, work: impl FnOnce(&mut dyn Read, &mut dyn Write) -> io::Result<()>) {
        let (done, is_done) = channel::<()>();
        let result = std::thread::scope(|scope| {
            scope.spawn(move || {
                while is_done.recv_timeout(PING_INTERVAL) == Err(RecvTimeoutError::Timeout)
                    && self.send(FrameKind::Ping, &[]).is_ok()
                {}
            });
            let _done = done;
            let mut input =
                Input { frames: BufReader::new(&self.stream), unread: 0, has_ended: false };
            let mut output = BufWriter::with_capacity(BATCH_BYTES_MAX / 2, Output(self));
            work(&mut input, &mut output).and_then(|()| output.flush())
        });
        if let Err(e) = &result {
            let _ = self.send(FrameKind::Stderr, e.to_string().as_bytes());
        }
        let _ = self.send(FrameKind::Exit, &[u8::from(result.is_err())]);
    }
}

struct Output<'a>(&'a Connection);

impl Write for Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = &bytes[..bytes.len().min(BATCH_BYTES_MAX)];
        let frames = bytes.chunks(FRAME_BYTES_MAX).map(|data| FrameKind::Stdout.encode(data));
        self.0.send_frames(&Vec::from_iter(frames).concat()).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The client's input. It ends only if the client says so: a hangup is an error.
struct Input<'a> {
    frames: BufReader<&'a UnixStream>,
    /// The bytes that are left of the current frame.
    unread: usize,
    has_ended: bool,
}

impl Read for Input<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread == 0 && !self.has_ended {
            let mut head = [0; 5];
            self.frames.read_exact(&mut head)?;
            let [kind, length @ ..] = head;
            if kind == FrameKind::Ping as u8 && length == [0; 4] {
                continue;
            }
            if kind != FrameKind::Stdin as u8 {
                return Err(io::Error::other("the client sent something other than input"));
            }
            self.unread = u32::from_be_bytes(length) as usize;
            self.has_ended = self.unread == 0;
        }
        let count = buffer.len().min(self.unread);
        self.frames.read_exact(&mut buffer[..count])?;
        self.unread -= count;
        Ok(count)
    }
}
