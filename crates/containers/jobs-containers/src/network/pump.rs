//! Moves the bytes of a connection between its two sockets.
//!
//! All connections of a thread read into one buffer, and keep only what the receiver has no room for.
//! Bulk data that nobody parses passes through a pipe instead, which moves pages without copying them.

use super::calls::{Meter, now_us};
use rustix::io::Errno;
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use synod_call_parser::Side;
use synod_tls::Stream;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;

const BUFFER_BYTES: usize = 64 << 10;
/// The size from which a read suggests that more will follow, and a pipe is faster than a copy.
const BULK_BYTES: usize = 16 << 10;
/// The kernel limits the total size of a user's pipes, which includes those of the containers.
const PIPES_MAX: usize = 8;
const PIPE_BYTES: usize = 256 << 10;
/// The kernel fills a pipe by pieces, whatever their size, so it can hold more than its nominal size.
const SPLICE_BYTES_MAX: usize = 1 << 20;

thread_local! {
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; BUFFER_BYTES]);
    /// An empty pipe.
    static SPARE_PIPE: Cell<Option<Pipe>> = const { Cell::new(None) };
    static PIPES_OPEN: Cell<usize> = const { Cell::new(0) };
}

/// One end of a connection.
pub(super) trait Socket: AsyncRead + AsyncWrite + Unpin + Send {
    /// Returns the TCP socket, if it carries the bytes as they are.
    fn plain(&self) -> Option<&TcpStream>;
}

impl Socket for TcpStream {
    fn plain(&self) -> Option<&TcpStream> {
        Some(self)
    }
}

impl Socket for Stream {
    fn plain(&self) -> Option<&TcpStream> {
        if let Stream::Plain(stream) = self { Some(stream) } else { None }
    }
}

impl Socket for synod_jobs_relay::Accepted<&mut TcpStream> {
    fn plain(&self) -> Option<&TcpStream> {
        None
    }
}

struct Pipe {
    output: OwnedFd,
    input: OwnedFd,
}

impl Pipe {
    fn take() -> Option<Pipe> {
        SPARE_PIPE.take().or_else(|| {
            if PIPES_OPEN.get() >= PIPES_MAX {
                return None;
            }
            let (output, input) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK).ok()?;
            // A smaller pipe works too.
            let _ = fcntl_setpipe_size(&input, PIPE_BYTES);
            PIPES_OPEN.set(PIPES_OPEN.get() + 1);
            Some(Pipe { output, input })
        })
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        PIPES_OPEN.set(PIPES_OPEN.get().saturating_sub(1));
    }
}

/// What one direction has to do next.
#[derive(Default)]
enum State {
    #[default]
    Read,
    /// Try to read into a pipe.
    Splice,
    /// Write these bytes from this offset.
    Write(Vec<u8>, usize),
    /// Write this many bytes from the pipe.
    Drain(Pipe, usize),
    /// Push out what TLS has kept back.
    Flush,
    Shutdown,
    Ended,
}

/// The bytes that one side sends.
struct Direction {
    side: Side,
    state: State,
}

impl Direction {
    /// Does the next thing. It stays pending once it has ended.
    fn poll_step(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut dyn Socket,
        to: &mut dyn Socket,
        meter: Option<&mut Meter<'_>>,
    ) -> Poll<io::Result<()>> {
        match &mut self.state {
            State::Read => {
                let copy = |buffer: &mut Vec<u8>| self.poll_copy(cx, from, to, meter, buffer);
                self.state = ready!(BUFFER.with_borrow_mut(copy))?;
            }
            State::Splice => self.state = self.fill_pipe(from, meter)?,
            State::Write(bytes, offset) => {
                match ready!(Pin::new(to).poll_write(cx, &bytes[*offset..]))? {
                    0 => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
                    count => *offset += count,
                }
                if *offset == bytes.len() {
                    self.state = State::Flush;
                }
            }
            State::Drain(pipe, left) => {
                let to = to.plain().ok_or(ErrorKind::Unsupported)?;
                ready!(to.poll_write_ready(cx))?;
                let flags = SpliceFlags::NONBLOCK;
                let drain = || Ok(splice(&pipe.output, None, to, None, *left, flags)?);
                match to.try_io(Interest::WRITABLE, drain) {
                    Err(e) if e.kind() == ErrorKind::WouldBlock => {}
                    count => *left -= count?,
                }
                if *left == 0
                    && let State::Drain(pipe, _) = std::mem::replace(&mut self.state, State::Splice)
                {
                    SPARE_PIPE.set(Some(pipe));
                }
            }
            State::Flush => {
                ready!(Pin::new(to).poll_flush(cx))?;
                self.state = State::Read;
            }
            State::Shutdown => {
                ready!(Pin::new(to).poll_shutdown(cx))?;
                self.state = State::Ended;
            }
            State::Ended => return Poll::Pending,
        }
        Poll::Ready(Ok(()))
    }

    /// Reads once, and writes as much as the receiver takes at once.
    fn poll_copy(
        &self,
        cx: &mut Context<'_>,
        from: &mut dyn Socket,
        to: &mut dyn Socket,
        meter: Option<&mut Meter<'_>>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<State>> {
        let mut buffer = ReadBuf::new(buffer);
        let read = ready!(Pin::new(&mut *from).poll_read(cx, &mut buffer));
        let bytes = buffer.filled();
        if read.is_err() || bytes.is_empty() {
            if let Some(meter) = meter {
                meter.note_end(self.side);
            }
            return Poll::Ready(read.map(|()| State::Shutdown));
        }
        // The receiver may run before the write returns, so the time is taken first. It need not
        // wait for the parser.
        let meter = meter.map(|meter| (meter, now_us()));
        let written = Pin::new(&mut *to).poll_write(cx, bytes);
        if let Some((meter, arrived_us)) = meter {
            meter.observe(self.side, bytes, arrived_us);
        }
        let written = if let Poll::Ready(count) = written { count? } else { 0 };
        Poll::Ready(Ok(match to.plain() {
            _ if written < bytes.len() => State::Write(bytes[written..].to_vec(), 0),
            None => State::Flush,
            Some(_) if written >= BULK_BYTES => State::Splice,
            Some(_) => State::Read,
        }))
    }

    /// Moves waiting bytes into a pipe, as far as the parser can do without them.
    fn fill_pipe(&self, from: &dyn Socket, mut meter: Option<&mut Meter<'_>>) -> io::Result<State> {
        let unparsed = meter.as_mut().map_or(usize::MAX, |meter| meter.skippable(self.side));
        let Some(from) = from.plain().filter(|_| unparsed >= BULK_BYTES) else {
            return Ok(State::Read);
        };
        let Some(pipe) = Pipe::take() else { return Ok(State::Read) };
        let wanted = unparsed.min(SPLICE_BYTES_MAX);
        match splice(from, None, &pipe.input, None, wanted, SpliceFlags::NONBLOCK) {
            // `splice` also stops at urgent data, so only a read can tell why nothing came.
            Ok(0) | Err(Errno::AGAIN) => {
                SPARE_PIPE.set(Some(pipe));
                Ok(State::Read)
            }
            Ok(count) => {
                if let Some(meter) = meter {
                    meter.skip(self.side, count);
                }
                Ok(State::Drain(pipe, count))
            }
            Err(e) => {
                if let Some(meter) = meter {
                    meter.note_end(self.side);
                }
                Err(e.into())
            }
        }
    }
}

/// Carries both directions until both have ended, or one fails.
pub(super) async fn pump(
    client: &mut dyn Socket,
    server: &mut dyn Socket,
    mut meter: Option<Meter<'_>>,
) -> io::Result<()> {
    let [mut up, mut down] =
        [Side::Client, Side::Server].map(|side| Direction { side, state: State::Read });
    poll_fn(|cx| {
        // The directions take turns. One that is pending stays so until the task is woken, and tokio
        // makes a socket pending once the task has had its share of the thread.
        let mut is_up_ready = true;
        let mut is_down_ready = true;
        while is_up_ready || is_down_ready {
            is_up_ready =
                is_up_ready && up.poll_step(cx, client, server, meter.as_mut())?.is_ready();
            is_down_ready =
                is_down_ready && down.poll_step(cx, server, client, meter.as_mut())?.is_ready();
        }
        match (&up.state, &down.state) {
            (State::Ended, State::Ended) => Poll::Ready(Ok(())),
            _ => Poll::Pending,
        }
    })
    .await
}
