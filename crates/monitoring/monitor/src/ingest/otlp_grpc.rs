//! OTLP over gRPC. An export is one unary call, so it is translated to its HTTP form and back.

use crate::ingest::otlp_wire::Status;
use crate::monitor::Monitor;
use crate::traces::TRACE_PATHS;
use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use prost::Message;

/// The methods, each with the path of its HTTP form.
pub const OTLP_GRPC_PATHS: [(&str, &str); 2] = [
    ("/opentelemetry.proto.collector.metrics.v1.MetricsService/Export", "/v1/metrics"),
    ("/opentelemetry.proto.collector.trace.v1.TraceService/Export", TRACE_PATHS[0]),
];
/// A message begins with a flag for compression, and its length.
const PREFIX_BYTES: usize = 5;
/// gRPC status codes. Exporters retry only the last.
const INVALID_ARGUMENT: u16 = 3;
const UNAVAILABLE: u16 = 14;

fn to_http(path: &str, headers: &HeaderMap, body: &Bytes) -> Option<Request<Bytes>> {
    let (&[is_compressed, a, b, c, d], message) = body.split_first_chunk::<PREFIX_BYTES>()?;
    if u32::from_be_bytes([a, b, c, d]) as usize != message.len() {
        return None;
    }
    let mut request = Request::post(path).header(CONTENT_TYPE, "application/x-protobuf");
    if is_compressed != 0 {
        request = request.header(CONTENT_ENCODING, headers.get("grpc-encoding")?.clone());
    }
    request.body(body.slice(PREFIX_BYTES..)).ok()
}

fn failure(code: u16, message: &str) -> (Bytes, HeaderMap) {
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", code.into());
    let message = utf8_percent_encode(message.trim(), NON_ALPHANUMERIC).to_string();
    if let Ok(message) = HeaderValue::try_from(message) {
        trailers.insert("grpc-message", message);
    }
    (Bytes::new(), trailers)
}

fn from_http(response: &Response<Bytes>) -> (Bytes, HeaderMap) {
    let body = response.body();
    let code = match response.status() {
        StatusCode::OK => {
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", 0.into());
            let length = (body.len() as u32).to_be_bytes();
            return ([&[0], &length[..], body].concat().into(), trailers);
        }
        StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => UNAVAILABLE,
        _ => INVALID_ARGUMENT,
    };
    // A monitor that is still starting answers in plain text.
    match Status::decode(&body[..]) {
        Ok(status) => failure(code, &status.message),
        Err(_) => failure(code, &String::from_utf8_lossy(body)),
    }
}

impl Monitor {
    /// Handles a gRPC export as a request to `http_path`, and returns the response's body and
    /// trailers.
    pub async fn handle_otlp_grpc(
        &self,
        http_path: &str,
        headers: &HeaderMap,
        body: &Bytes,
    ) -> (Bytes, HeaderMap) {
        match to_http(http_path, headers, body) {
            Some(request) => from_http(&self.handle(request).await),
            None => failure(INVALID_ARGUMENT, "the request must be exactly one gRPC message"),
        }
    }
}
