//! JSON requests over the client's connections, for APIs that are not gRPC.

use crate::{Client, Connection, Error};
use bytes::Bytes;
use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;
use synod_task::BoxFuture;
use tonic::codegen::{Body, http};
use tonic::{Response, Status};
use tower::ServiceExt;

/// Maximum size of a response, bytes.
const RESPONSE_BYTES_MAX: usize = 1 << 30;

/// A node's response to a JSON request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reply {
    /// The HTTP status. It is never 503, which becomes [`Error::Unavailable`].
    pub status: u16,
    /// The body.
    pub body: Bytes,
}

async fn post(connection: Connection, path: &str, json: &str) -> Result<Response<Reply>, Status> {
    let request = http::Request::post(path)
        .version(http::Version::HTTP_2)
        .header(http::header::CONTENT_TYPE, "application/json")
        .body(tonic::body::Body::new(json.to_owned()))
        .map_err(|e| Status::invalid_argument(e.to_string()))?;
    let response =
        connection.oneshot(request).await.map_err(|e| Status::from_error(Box::new(e)))?;
    let status = response.status();
    let mut frames = pin!(response.into_body());
    let mut body = Vec::<u8>::new();
    while let Some(frame) = poll_fn(|context| frames.as_mut().poll_frame(context)).await {
        if let Ok(data) = frame?.into_data() {
            body.extend_from_slice(&data);
        }
        if body.len() > RESPONSE_BYTES_MAX {
            return Err(Status::resource_exhausted("the response is too large"));
        }
    }
    if status == http::StatusCode::SERVICE_UNAVAILABLE {
        return Err(Status::unavailable(String::from_utf8_lossy(&body).trim()));
    }
    Ok(Response::new(Reply { status: status.as_u16(), body: body.into() }))
}

impl Client {
    /// Sends an idempotent request, retrying across endpoints until one responds.
    pub fn post_with_retry<'a>(
        &'a self,
        path: &'a str,
        json: &'a str,
    ) -> BoxFuture<'a, Result<Reply, Error>> {
        Box::pin(
            async move { self.call_with_retry(|connection| post(connection, path, json)).await },
        )
    }

    /// Sends a request once. After [`Error::Unavailable`] its outcome is unknown, and the next
    /// request goes to another endpoint.
    pub fn post_once<'a>(
        &'a self,
        path: &'a str,
        json: &'a str,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Reply, Error>> {
        Box::pin(async move {
            let call = |connection| async move {
                let reply = tokio::time::timeout(timeout, post(connection, path, json)).await;
                reply.unwrap_or_else(|_| Err(Status::unavailable("the request timed out")))
            };
            self.call_once(call).await
        })
    }
}
