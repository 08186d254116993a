//! Limits a request's body whose length is not declared.
//!
//! **Invariant**: an instance gets no byte beyond the limit, and a body that was cut never looks complete.

use crate::body::RequestBody;
use bytes::Bytes;
use http_body::{Body, Frame};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

pub(crate) struct LimitedBody {
    pub body: RequestBody,
    bytes_left: u64,
    overflow: Overflow,
}

/// Tells the reason for a failed attempt, after the body has been given away.
#[derive(Clone, Default)]
pub(crate) struct Overflow(Arc<AtomicBool>);

impl Overflow {
    pub fn has_happened(&self) -> bool {
        self.0.load(Relaxed)
    }
}

impl LimitedBody {
    pub(super) fn wrap(body: RequestBody, bytes_max: u64) -> (RequestBody, Overflow) {
        let overflow = Overflow::default();
        let limited = LimitedBody { body, bytes_left: bytes_max, overflow: overflow.clone() };
        (RequestBody::Limited(Box::new(limited)), overflow)
    }

    pub fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let data = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());

        let Some(left) = self.bytes_left.checked_sub(data.map_or(0, Bytes::len) as u64) else {
            self.overflow.0.store(true, Relaxed);
            return Poll::Ready(Some(Err(io::Error::other("the request body is too large"))));
        };
        self.bytes_left = left;
        Poll::Ready(frame)
    }
}
