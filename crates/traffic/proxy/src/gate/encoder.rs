//! Compresses a body while it streams.
//!
//! **Invariant**: whenever the instance pauses, the client can decode all that the instance has sent.

use bytes::Bytes;
use flate2::write::GzEncoder;
use http_body::{Body, Frame};
use std::io::{self, Write};
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::sync::{Semaphore, SemaphorePermit};

/// Maximum responses that a balancer compresses at once. With the window, it bounds their memory.
const ENCODERS_MAX: usize = 128;
const ZSTD_WINDOW_LOG: u32 = 17;
/// Low levels, because the work runs on the threads that serve all routes.
const ZSTD_LEVEL: i32 = 1;
const GZIP_LEVEL: u32 = 3;

static ENCODERS: Semaphore = Semaphore::const_new(ENCODERS_MAX);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Coding {
    Gzip,
    Zstd,
}

impl Coding {
    pub fn name(self) -> &'static str {
        match self {
            Coding::Gzip => "gzip",
            Coding::Zstd => "zstd",
        }
    }
}

enum Codec {
    Gzip(Box<GzEncoder<Vec<u8>>>),
    Zstd(Box<zstd::Encoder<'static, Vec<u8>>>),
}

pub(super) struct Encoder {
    codec: Codec,
    _permit: SemaphorePermit<'static>,
}

impl Encoder {
    /// Returns `None` if too many are in use.
    pub fn new(coding: Coding) -> Option<Encoder> {
        let _permit = ENCODERS.try_acquire().ok()?;
        let codec = match coding {
            Coding::Gzip => Codec::Gzip(Box::new(GzEncoder::new(
                Vec::new(),
                flate2::Compression::new(GZIP_LEVEL),
            ))),
            Coding::Zstd => {
                let mut encoder = zstd::Encoder::new(Vec::new(), ZSTD_LEVEL).ok()?;
                encoder.window_log(ZSTD_WINDOW_LOG).ok()?;
                Codec::Zstd(Box::new(encoder))
            }
        };
        Some(Encoder { codec, _permit })
    }

    /// Returns the output that a write or a flush causes.
    fn run(&mut self, step: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<Vec<u8>> {
        match &mut self.codec {
            Codec::Gzip(gzip) => step(&mut **gzip).map(|()| std::mem::take(gzip.get_mut())),
            Codec::Zstd(zstd) => step(&mut **zstd).map(|()| std::mem::take(zstd.get_mut())),
        }
    }

    fn finish(self) -> io::Result<Vec<u8>> {
        match self.codec {
            Codec::Gzip(gzip) => (*gzip).finish(),
            Codec::Zstd(zstd) => (*zstd).finish(),
        }
    }
}

/// The compressed form of a body.
pub(crate) struct Compressed<B> {
    body: B,
    /// `None` once the body has ended.
    encoder: Option<Encoder>,
    needs_flush: bool,
    trailers: Option<Frame<Bytes>>,
}

impl<B: Body<Data = Bytes, Error = io::Error> + Unpin> Compressed<B> {
    pub(super) fn new(body: B, encoder: Encoder) -> Compressed<B> {
        Compressed { body, encoder: Some(encoder), needs_flush: false, trailers: None }
    }

    pub fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        while let Some(encoder) = &mut self.encoder {
            let polled = match self.body.is_end_stream() {
                true => Poll::Ready(None),
                false => Pin::new(&mut self.body).poll_frame(cx),
            };
            let output = match polled {
                Poll::Pending if !self.needs_flush => return Poll::Pending,
                Poll::Pending => {
                    self.needs_flush = false;
                    encoder.run(|writer| writer.flush())?
                }
                Poll::Ready(frame) => match frame.transpose()?.map(Frame::into_data) {
                    Some(Ok(data)) => {
                        self.needs_flush = true;
                        encoder.run(|writer| writer.write_all(&data))?
                    }
                    last => {
                        self.trailers = last.and_then(Result::err);
                        self.encoder.take().map_or(Ok(Vec::new()), Encoder::finish)?
                    }
                },
            };
            if !output.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(output.into()))));
            }
        }
        Poll::Ready(self.trailers.take().map(Ok))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::task::Waker;
    use tokio::sync::mpsc;

    struct Source(mpsc::Receiver<Bytes>);

    impl Body for Source {
        type Data = Bytes;
        type Error = io::Error;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
        ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
            self.0.poll_recv(cx).map(|data| data.map(Frame::data).map(Ok))
        }
    }

    #[test]
    fn nothing_is_held_back_while_the_instance_pauses() {
        for coding in [Coding::Gzip, Coding::Zstd] {
            let ((sender, receiver), mut wire) = (mpsc::channel(1), Vec::<u8>::new());
            let mut body = Compressed::new(Source(receiver), Encoder::new(coding).unwrap());
            let mut receive = || {
                while let Poll::Ready(Some(frame)) =
                    body.poll_frame(&mut Context::from_waker(Waker::noop()))
                {
                    wire.extend_from_slice(&frame.unwrap().into_data().unwrap());
                }
                let mut text = Vec::new();
                let read = match coding {
                    Coding::Gzip => flate2::read::GzDecoder::new(&wire[..]).read_to_end(&mut text),
                    Coding::Zstd => zstd::Decoder::new(&wire[..]).unwrap().read_to_end(&mut text),
                };
                (text, read.is_ok())
            };
            sender.try_send(Bytes::from("one")).unwrap();
            assert_eq!(receive(), (b"one".to_vec(), false));
            sender.try_send(Bytes::from("two")).unwrap();
            drop(sender);
            assert_eq!(receive(), (b"onetwo".to_vec(), true));
        }
    }
}
