//! Bodies on their way through.

use crate::directory::Directory;
use crate::headers::GRPC_UNAVAILABLE;
use crate::http1::server;
use crate::plain::Plain;
use crate::service::{Place, Visit};
use crate::target::Call;
use crate::tunnel::Switched;
use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::timeout;

type Polled = Poll<Option<io::Result<Frame<Bytes>>>>;

/// What a client sends to an instance.
pub(crate) enum Upload {
    Nothing,
    Http1(server::Incoming),
    Http2(Incoming),
    /// Pieces that an instance has not read, and the rest.
    Again(VecDeque<Bytes>, Box<Upload>),
}

/// What a client sends although the answer is there is read for so long, if more comes so soon. Who
/// closes a connection with something unread takes back the answer that was given.
pub(crate) const READ_ON_FOR: Duration = Duration::from_secs(30);
pub(crate) const NEXT_WITHIN: Duration = Duration::from_secs(5);

impl Upload {
    /// Passes over what still comes of it. A connection of HTTP/1.1 does so by itself.
    fn read_on(self) {
        let mut body = match self {
            Upload::Http2(body) if !body.is_end_stream() => body,
            Upload::Again(_, rest) => return rest.read_on(),
            _ => return,
        };
        // A process that ends drops requests where nothing can run any more.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(async move {
            let all =
                async { while let Ok(Some(Ok(_))) = timeout(NEXT_WITHIN, body.frame()).await {} };
            let _ = timeout(READ_ON_FOR, all).await;
        });
    }
}

/// What is left of a request's body. The instance may not want it, and the client must be heard all the
/// same.
#[derive(Default)]
pub(crate) struct Rest(pub Option<Upload>);

impl Drop for Rest {
    fn drop(&mut self) {
        if let Some(upload) = self.0.take() {
            upload.read_on();
        }
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        match &mut *self {
            Upload::Nothing => Poll::Ready(None),
            Upload::Http1(body) => body.poll_frame(cx),
            Upload::Http2(body) => Pin::new(body).poll_frame(cx).map_err(io::Error::other),
            Upload::Again(pieces, rest) => match pieces.pop_front() {
                Some(piece) => Poll::Ready(Some(Ok(Frame::data(piece)))),
                None => Pin::new(&mut **rest).poll_frame(cx),
            },
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Upload::Nothing => true,
            Upload::Http1(body) => body.is_end_stream(),
            Upload::Http2(body) => body.is_end_stream(),
            Upload::Again(pieces, rest) => pieces.is_empty() && rest.is_end_stream(),
        }
    }

    /// For calls of gRPC; HTTP/1.1 goes by the request's length.
    fn size_hint(&self) -> SizeHint {
        match self {
            Upload::Nothing => SizeHint::with_exact(0),
            Upload::Http2(body) => body.size_hint(),
            Upload::Http1(_) | Upload::Again(..) => SizeHint::default(),
        }
    }
}

/// What a client gets behind a head.
pub(crate) enum Answer {
    /// Of the proxy.
    Words(Bytes),
    Stream(Download),
    /// Both connections go on as a tunnel.
    Switched(Box<Switched>),
}

/// What an instance sends, with the connection that it comes by.
pub(crate) enum Content {
    Plain(Box<Plain>),
    Call(Box<(Incoming, Call)>),
    /// All has come, or no more will.
    Over,
}

/// An instance's answer. While it lasts the request is open everywhere.
pub(crate) struct Download {
    pub body: Content,
    pub place: Place,
    pub _visit: Visit,
    /// The number of its account, and who has that.
    pub account: (u64, Arc<Directory>),
}

impl Download {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Polled {
        let frame = match &mut self.body {
            Content::Plain(connection) => ready!(connection.poll_frame(cx)),
            Content::Call(call) => {
                ready!(Pin::new(&mut call.0).poll_frame(cx).map_err(io::Error::other))
            }
            Content::Over => None,
        };
        match &frame {
            Some(Ok(frame)) => {
                let status = frame.trailers_ref().and_then(|all| all.get("grpc-status"));
                if status.is_some_and(|status| status == GRPC_UNAVAILABLE) {
                    self.place.broke_off();
                }
            }
            // It is no fault of the instance if the client broke off its request.
            Some(Err(_)) if matches!(&self.body, Content::Plain(c) if c.has_lost_client()) => {
                self.body = Content::Over;
            }
            Some(Err(_)) => {
                self.body = Content::Over;
                self.place.broke_off();
                let (number, directory) = &self.account;
                directory.accounts.broke_off(*number);
            }
            None => {}
        }
        Poll::Ready(frame)
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        // A client that went away before the end ends the connection to the instance, which may go on
        // sending.
        if let Content::Plain(connection) = std::mem::replace(&mut self.body, Content::Over)
            && connection.is_free()
        {
            self.place.target().keep(connection);
        }
    }
}

impl Body for Answer {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        match &mut *self {
            Answer::Words(words) if !words.is_empty() => {
                Poll::Ready(Some(Ok(Frame::data(std::mem::take(words)))))
            }
            Answer::Stream(download) => download.poll_frame(cx),
            Answer::Words(_) | Answer::Switched(_) => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Answer::Stream(Download { body: Content::Call(call), .. }) => call.0.is_end_stream(),
            _ => self.size_hint().exact() == Some(0),
        }
    }

    fn size_hint(&self) -> SizeHint {
        let length = match self {
            Answer::Words(words) => Some(words.len() as u64),
            Answer::Stream(download) => match &download.body {
                Content::Plain(connection) => connection.length(),
                Content::Call(call) => call.0.size_hint().exact(),
                Content::Over => Some(0),
            },
            Answer::Switched(_) => Some(0),
        };
        length.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
