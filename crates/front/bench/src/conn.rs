//! A minimal gRPC client on raw HTTP/2. A load generator must be cheaper than the server it
//! measures.

use bytes::{BufMut, Bytes, BytesMut};
use h2::client::{Builder, SendRequest};
use http::uri::{Authority, Scheme};
use http::{HeaderName, HeaderValue, Request, Uri, header};
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use synod_cli_base::access::access;
use synod_client::address_of;
use synod_http_client::Http1Sender;
use synod_tls::Stream;
use tokio::task::JoinHandle;

/// One connection to an endpoint; clones share it.
#[derive(Clone)]
pub struct Conn {
    send: SendRequest<Bytes>,
    scheme: Scheme,
    authority: Authority,
    /// The auth token, which is sent with every request.
    token: Option<HeaderValue>,
    /// The task that drives the connection.
    task: Arc<JoinHandle<()>>,
}

impl Conn {
    /// Connects to `HOST:PORT` or a URL, with TLS if the command line names a CA.
    pub async fn open(endpoint: &str) -> Result<Conn, String> {
        let authority = address_of(endpoint);
        let connected = tokio::time::timeout(Duration::from_secs(2), access().dial(endpoint, "h2"));
        let stream = connected
            .await
            .map_err(|_| format!("{authority} does not answer"))?
            .map_err(|e| format!("cannot reach {authority}: {e}"))?;
        let scheme = if matches!(stream, Stream::Plain(_)) { Scheme::HTTP } else { Scheme::HTTPS };
        let (stream, flusher) = synod_http::coalesce_writes(stream);
        let (send, connection) = Builder::new()
            .initial_window_size(4 << 20)
            .initial_connection_window_size(64 << 20)
            .handshake(stream)
            .await
            .map_err(|e| format!("{authority} does not speak HTTP/2: {e}"))?;
        let authority = authority.parse().map_err(|e| format!("{authority}: {e}"))?;
        // A failure reaches the callers through their requests.
        let task = synod_task::spawn(async move { drop(flusher.drive(connection).await) });
        Ok(Conn { send, scheme, authority, token: None, task: Arc::new(task) })
    }

    /// Sends this token with all further requests.
    pub fn set_token(&mut self, token: &str) -> Result<(), String> {
        self.token = Some(token.parse().map_err(|e| format!("the login's token: {e}"))?);
        Ok(())
    }

    /// Returns whether the connection has closed.
    pub fn is_closed(&self) -> bool {
        self.task.is_finished()
    }

    fn request(&self, path: &str) -> http::Result<Request<()>> {
        let uri = Uri::builder().scheme(self.scheme.clone()).authority(self.authority.clone());
        let mut request = Request::post(uri.path_and_query(path).build()?)
            .header(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"))
            .header(header::TE, HeaderValue::from_static("trailers"));
        if let Some(token) = &self.token {
            request = request.header(HeaderName::from_static("token"), token.clone());
        }
        request.body(())
    }

    /// Makes a unary call.
    pub async fn unary<O: Message + Default>(
        &self,
        path: &str,
        message: Bytes,
    ) -> Result<O, String> {
        let to_message = |e: h2::Error| e.to_string();
        let request = self.request(path).map_err(|e| e.to_string())?;
        let mut send = self.send.clone().ready().await.map_err(to_message)?;
        let (response, mut body) = send.send_request(request, false).map_err(to_message)?;
        body.send_data(message, true).map_err(to_message)?;
        let response = response.await.map_err(to_message)?;
        check_status(response.headers())?;
        let mut body = response.into_body();
        let mut bytes = BytesMut::new();
        while let Some(piece) = body.data().await.transpose().map_err(to_message)? {
            bytes.extend_from_slice(&piece);
            body.flow_control().release_capacity(piece.len()).map_err(to_message)?;
        }
        if let Some(trailers) = body.trailers().await.map_err(to_message)? {
            check_status(&trailers)?;
        }
        if bytes.len() < 5 {
            return Err("a response without a message".into());
        }
        O::decode(bytes.freeze().slice(5..)).map_err(|e| e.to_string())
    }
}

fn check_status(headers: &http::HeaderMap) -> Result<(), String> {
    if headers.get("grpc-status").is_none_or(|status| status == "0") {
        return Ok(());
    }
    let status = tonic::Status::from_header_map(headers);
    Err(status.map_or_else(String::new, |s| format!("status {}: {}", s.code() as i32, s.message())))
}

/// Encodes a message as a gRPC frame.
pub fn frame<M: Message>(message: &M) -> Bytes {
    let length = message.encoded_len();
    let mut out = BytesMut::with_capacity(length + 5);
    out.put_u8(0);
    out.put_u32(length as u32);
    // Only a full buffer can fail, and this one was sized for the message.
    let _ = message.encode(&mut out);
    out.freeze()
}

/// Opens a plain HTTP/1.1 connection.
pub async fn http1(address: &str) -> crate::CliResult<Http1Sender> {
    let stream = synod_client::Access::default().dial(address, "http/1.1").await;
    let stream = stream.map_err(|e| format!("{address}: {e}"))?;
    Http1Sender::handshake(synod_http_client::Stream::new(stream)).await.map_err(|e| e.to_string())
}
