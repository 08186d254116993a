//! Sessions.

use super::ResponseStream;
use crate::grpc::{MessageReader, PolledResponses};
use crate::handler::EtcdApi;
use crate::lease::MAX_PENDING_RENEWALS;
use crate::{convert, error};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use prost::Message;
use std::collections::BTreeMap;
use std::pin::Pin;
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::session_server::Session;
use synod_kv_services::session::{
    self, OpenRequest, OpenedSession, RenewedSession, SessionAttrs, SessionDetails,
};
use tonic::{Request, Response, Status, Streaming};

type Renewal = Pin<Box<dyn Future<Output = Result<(i64, RenewedSession), Status>> + Send>>;

/// Renews one of the caller's sessions. `cached_attrs` is the stream's cached information about it.
async fn renew(
    api: EtcdApi,
    session: i64,
    cached_attrs: Option<SessionAttrs>,
) -> Result<(i64, RenewedSession), Status> {
    let renewed = session::keep_alive(api.keyspace(), session, cached_attrs)
        .await
        .map_err(error::to_status)?;
    if renewed.ttl_s <= 0 {
        api.record_ineffective_call("Session/KeepAlive", b"");
    }
    Ok((session, renewed))
}

fn keep_alive_response((session, renewed): (i64, RenewedSession)) -> v1::SessionKeepAliveResponse {
    let RenewedSession { ttl_s, meta, .. } = renewed;
    v1::SessionKeepAliveResponse { header: Some(convert::header(meta)), session, ttl_s }
}

/// A keep-alive stream. Renewals wait for their commits concurrently and are answered in request
/// order.
struct KeepAliveLoop {
    api: EtcdApi,
    /// `None` once the client has finished sending.
    requests: Option<MessageReader>,
    known_sessions: BTreeMap<i64, SessionAttrs>,
    in_flight: FuturesOrdered<Renewal>,
}

impl KeepAliveLoop {
    fn into_responses(mut self) -> PolledResponses {
        PolledResponses::new(async move {
            let response = self.next().await?;
            Some((response, self.into_responses()))
        })
    }

    async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        loop {
            let requests = &mut self.requests;
            let open = &mut self.in_flight;
            let can_accept = requests.is_some() && open.len() < MAX_PENDING_RENEWALS;
            if !can_accept && open.is_empty() {
                return None;
            }
            let read = async {
                match requests {
                    Some(requests) if can_accept => {
                        requests.next::<v1::SessionKeepAliveRequest>().await
                    }
                    _ => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                Some(renewed) = open.next() => {
                    if let Ok((session, renewed)) = &renewed {
                        match renewed.attrs {
                            Some(known) => self.known_sessions.insert(*session, known),
                            None => self.known_sessions.remove(session),
                        };
                    }
                    return Some(renewed.map(|r| Bytes::from(keep_alive_response(r).encode_to_vec())));
                }
                request = read => match request {
                    Ok(Some(request)) => {
                        let cached = self.known_sessions.get(&request.session).copied();
                        let renewal = renew(self.api.clone(), request.session, cached);
                        self.in_flight.push_back(Box::pin(renewal) as Renewal);
                    }
                    Ok(None) => self.requests = None,
                    Err(e) => return Some(Err(e)),
                },
            }
        }
    }
}

impl EtcdApi {
    /// Serves a keep-alive stream without tonic, because mostly idle streams must be cheap.
    pub(crate) fn keep_alive_stream(self, requests: MessageReader) -> PolledResponses {
        let known = BTreeMap::new();
        let in_flight = FuturesOrdered::new();
        KeepAliveLoop { api: self, requests: Some(requests), known_sessions: known, in_flight }
            .into_responses()
    }
}

fn info_to_proto(i: SessionDetails) -> v1::SessionInfo {
    v1::SessionInfo {
        session: i.session,
        name: i.record.name,
        ttl_s: i.ttl_s,
        left_ms: i.remaining_ms,
        lock_delay_s: i.record.lock_delay_s,
        opened_ms: i.record.opened_ms,
        keys: i.keys,
    }
}

#[tonic::async_trait]
impl Session for EtcdApi {
    async fn open(
        &self,
        request: Request<v1::SessionOpenRequest>,
    ) -> Result<Response<v1::SessionOpenResponse>, Status> {
        let v1::SessionOpenRequest { ttl_s, lock_delay_s, name, within: parent } =
            request.into_inner();
        let open = OpenRequest { name, ttl_s, lock_delay_s, parent };
        let opened = session::open(self.keyspace(), open).await.map_err(error::to_status)?;
        let OpenedSession { session, ttl_s, meta } = opened;
        let header = Some(convert::header(meta));
        Ok(Response::new(v1::SessionOpenResponse { header, session, ttl_s }))
    }

    type KeepAliveStream = ResponseStream<v1::SessionKeepAliveResponse>;

    async fn keep_alive(
        &self,
        request: Request<Streaming<v1::SessionKeepAliveRequest>>,
    ) -> Result<Response<Self::KeepAliveStream>, Status> {
        let api = self.clone();
        let responses = request.into_inner().map(move |message| {
            let api = api.clone();
            async move { renew(api, message?.session, None).await.map(keep_alive_response) }
        });
        let responses = responses.buffered(MAX_PENDING_RENEWALS);
        Ok(Response::new(Box::pin(responses)))
    }

    async fn close(
        &self,
        request: Request<v1::SessionCloseRequest>,
    ) -> Result<Response<v1::SessionCloseResponse>, Status> {
        let session = request.into_inner().session;
        self.protect_zookeeper_session(session).await?;
        let meta = session::close(self.keyspace(), session).await.map_err(error::to_status)?;
        Ok(Response::new(v1::SessionCloseResponse { header: Some(convert::header(meta)) }))
    }

    async fn list(
        &self,
        request: Request<v1::SessionListRequest>,
    ) -> Result<Response<v1::SessionListResponse>, Status> {
        let v1::SessionListRequest { limit, after } = request.into_inner();
        let found = session::list(self.keyspace(), limit, after).await.map_err(error::to_status)?;
        let sessions = found.sessions.into_iter().map(info_to_proto).collect();
        let header = Some(convert::header(found.meta));
        let more = found.has_more;
        Ok(Response::new(v1::SessionListResponse { header, sessions, more }))
    }
}
