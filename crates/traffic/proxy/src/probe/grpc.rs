//! Probes a service that speaks only gRPC, and so cannot answer a `GET` over HTTP/1.1.

use super::Prober;
use crate::headers::GRPC_UNAVAILABLE;
use bytes::Bytes;
use http::response::Parts;
use http::{Method, StatusCode, Version, header};
use http_body_util::Full;
use hyper::client::conn::http2::handshake;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::time::Instant;

/// A server that lacks this method answers UNIMPLEMENTED, which shows as well that it serves.
const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";
/// A message without fields, in gRPC's framing.
const EMPTY_MESSAGE: Bytes = Bytes::from_static(&[0; 5]);

/// Returns whether the balancer itself says that an instance gave no HTTP response.
pub(super) fn may_be_needed(response: &Parts) -> bool {
    response.status == StatusCode::BAD_GATEWAY && response.headers.contains_key("proxy-status")
}

impl Prober {
    /// Returns whether an instance answers a call below a route's path.
    pub(super) async fn answers_grpc(
        &self,
        route: &str,
        host: &str,
        is_https: bool,
        deadline: Instant,
    ) -> bool {
        let call = async {
            let scheme = if is_https { "https" } else { "http" };
            let prefix = route.find('/').map_or("", |slash| route[slash..].trim_end_matches('/'));
            let request = self
                .request(host)
                .method(Method::POST)
                .version(Version::HTTP_2)
                .uri(format!("{scheme}://{host}{prefix}{HEALTH_CHECK}"))
                .header(header::CONTENT_TYPE, "application/grpc")
                .header(header::TE, "trailers");
            let request = request.body(Full::new(EMPTY_MESSAGE)).ok()?;

            let stream = TokioIo::new(self.connect(host, is_https, Version::HTTP_2).await.ok()?);
            let (mut sender, connection) = handshake(TokioExecutor::new(), stream).await.ok()?;
            tokio::select! {
                biased;
                response = sender.send_request(request) => response.ok(),
                _ = connection => None,
            }
        };

        let Ok(Some(response)) = tokio::time::timeout_at(deadline, call).await else {
            return false;
        };
        response.status() == StatusCode::OK
            && response.headers().get("grpc-status").is_none_or(|code| code != GRPC_UNAVAILABLE)
    }
}
