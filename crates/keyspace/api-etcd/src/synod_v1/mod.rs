//! Synod's own API, `synod.v1`, served on etcd's port: sessions, locks, elections, services, fenced
//! writes and small files.

mod election;
mod fence;
mod file;
mod lock;
mod resource;
mod service;
mod session;

pub(crate) use fence::{FENCE_HEADER, credentials_from, reject_unchecked_fence, sequencer_from};

use crate::access::RequiredAccess;
use crate::error;
use futures_util::StreamExt;
use std::pin::Pin;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Returns the permission that a `synod.v1` method requires.
pub(crate) fn method_permission(service: &str, method: &str) -> RequiredAccess {
    match (service, method) {
        ("synod.v1.Transaction", "Run") | ("synod.v1.Cells", "List") => RequiredAccess::User,
        ("synod.v1.Session" | "synod.v1.Lock" | "synod.v1.Election", _) => RequiredAccess::User,
        ("synod.v1.Service" | "synod.v1.File" | "synod.v1.Resource", _) => RequiredAccess::User,
        _ => RequiredAccess::Root,
    }
}

/// A gRPC response stream.
pub(crate) type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Maps a stream of results to gRPC messages.
pub(crate) fn response_stream<T: Send + 'static, M: 'static>(
    receiver: synod_kv_services::ResponseReceiver<T>,
    message: impl Fn(T) -> M + Send + 'static,
) -> ResponseStream<M> {
    Box::pin(
        ReceiverStream::new(receiver).map(move |item| item.map(&message).map_err(error::to_status)),
    )
}
