//! The endpoint `tail`, which sends a query's new lines over a WebSocket.

use crate::params::{HOUR_NS, Params};
use crate::{Call, Refusal, index, results};
use base64::prelude::{BASE64_STANDARD, Engine};
use futures_util::{SinkExt, StreamExt};
use http::header::{
    CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{HeaderMap, Method, Response, StatusCode};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;
use synod_events::{Answer, Direction, Page};
use synod_http::{Body, Request, Upgrade};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};

/// Each tail asks all members in each round.
const TAILS_MAX: usize = 32;
/// A tail that nobody reads any more must not keep its place for ever.
const AGE_MAX: Duration = Duration::from_secs(3_600);
const ROUND: Duration = Duration::from_millis(500);
const ROUND_LINES_MAX: usize = 5_000;
/// A ping after this silence keeps proxies from closing the connection, and finds a lost client.
const PING_INTERVAL: Duration = Duration::from_secs(30);
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// A client has nothing to send but control frames.
const RECEIVED_BYTES_MAX: usize = 4 << 10;
/// These two are from RFC 6455.
const KEY_SUFFIX: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
const CLOSE_REASON_BYTES_MAX: usize = 123;

static TAILS: Semaphore = Semaphore::const_new(TAILS_MAX);

/// Returns the response that opens a WebSocket, if the headers ask for one.
fn handshake(headers: &HeaderMap) -> Option<Response<Body>> {
    let is_websocket = headers.get(UPGRADE)?.as_bytes().eq_ignore_ascii_case(b"websocket");
    if !is_websocket || headers.get(SEC_WEBSOCKET_VERSION)? != "13" {
        return None;
    }

    let key = [headers.get(SEC_WEBSOCKET_KEY)?.as_bytes(), KEY_SUFFIX].concat();
    let response = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(CONNECTION, "upgrade")
        .header(UPGRADE, "websocket")
        .header(
            SEC_WEBSOCKET_ACCEPT,
            BASE64_STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &key)),
        );
    response.body(Body::empty()).ok()
}

pub(crate) async fn serve(call: Call, mut request: Request) -> Result<Response<Body>, Refusal> {
    let response = handshake(request.headers()).filter(|_| request.method() == Method::GET);
    let Some((response, upgrade)) = response.zip(Upgrade::of(&mut request)) else {
        return Err(Refusal::invalid("tail needs a WebSocket, over HTTP/1.1"));
    };
    let permit = TAILS.try_acquire().map_err(|_| {
        Refusal(StatusCode::TOO_MANY_REQUESTS, format!("this node has {TAILS_MAX} tails already"))
    })?;

    let now_ns = synod_events::nanos(synod_clock::now_ms() + 1);
    let params = Params::new(request.uri().query().unwrap_or(""), &[], now_ns);
    index::log_query(params.query()?)?;
    let tail =
        Tail { call, query: params.query()?.into(), since_ns: params.period(HOUR_NS)?.start };

    // Only now can a refusal still be a status.
    let mut first = tail.ask(Page { limit: params.limit()?, ..Page::default() }).await?;
    first.has_more = false;

    synod_task::spawn(upgrade.run(move |connection| async move {
        let _permit = permit;
        let limit = Some(RECEIVED_BYTES_MAX);
        let config = WebSocketConfig::default().max_message_size(limit).max_frame_size(limit);
        let socket = WebSocketStream::from_raw_socket(connection, Role::Server, Some(config)).await;
        let _ = timeout(AGE_MAX, tail.follow(socket, first)).await;
    }));
    Ok(response)
}

/// Returns the message for an answer, unless it has nothing to say.
fn message(answer: Answer, has_new_gaps: bool) -> Option<Message> {
    if answer.page.is_empty() && !has_new_gaps {
        return None;
    }

    // The lines that had no room are not known, except that they are before the first that had.
    let dropped = answer.page.first().filter(|_| answer.has_more).map(
        |first| json!({"labels": *first.labels, "timestamp": first.position.time_ns.to_string()}),
    );
    let warnings = results::warnings(&answer);

    let streams = results::streams(answer.page, Direction::Forward)["result"].take();
    let message = json!({"streams": streams, "dropped_entries": Vec::from_iter(dropped)});
    Some(Message::text(results::with_warnings(message, warnings).to_string()))
}

struct Tail {
    call: Call,
    query: String,
    since_ns: i64,
}

impl Tail {
    async fn ask(&self, page: Page) -> Result<Answer, Refusal> {
        let request = synod_events::Request::events(&self.query, page);
        self.call.query(synod_events::Request { since_ns: Some(self.since_ns), ..request }).await
    }

    /// Sends answers until the client leaves, or may no longer read.
    async fn follow<S: AsyncRead + AsyncWrite + Unpin>(
        self,
        mut socket: WebSocketStream<S>,
        mut answer: Answer,
    ) -> Option<()> {
        let mut warnings = BTreeSet::new();
        let mut last_sent = Instant::now();
        loop {
            let after = Some(answer.cursor.clone());
            let earlier = std::mem::replace(&mut warnings, results::warnings(&answer));

            let ping =
                (last_sent.elapsed() >= PING_INTERVAL).then(|| Message::Ping(Vec::new().into()));
            if let Some(message) = message(answer, !warnings.is_subset(&earlier)).or(ping) {
                timeout(SEND_TIMEOUT, socket.send(message)).await.ok()?.ok()?;
                last_sent = Instant::now();
            }

            // Reading also answers the client's pings, and its wish to close.
            let next_round = Instant::now() + ROUND;
            while let Ok(received) = timeout_at(next_round, socket.next()).await {
                received?.ok()?;
            }

            answer = match self.ask(Page { limit: ROUND_LINES_MAX, after, ..Page::default() }).await
            {
                Ok(answer) => answer,
                Err(Refusal(_, reason)) => {
                    let reason =
                        reason[..reason.floor_char_boundary(CLOSE_REASON_BYTES_MAX)].into();
                    let close = socket.close(Some(CloseFrame { code: CloseCode::Error, reason }));
                    return timeout(SEND_TIMEOUT, close).await.ok()?.ok();
                }
            };
        }
    }
}
