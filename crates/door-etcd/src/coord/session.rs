//! Sessions.

use super::Answers as Told;
use crate::etcd::Etcd;
use crate::grpc::{Answers, MessageReader};
use crate::lease::RENEWALS_OPEN;
use crate::{convert, error};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use prost::Message;
use std::collections::BTreeMap;
use std::pin::Pin;
use synod_etcd_proto::synod::v1;
use synod_etcd_proto::synod::v1::session_server::Session;
use synod_services::session::{self, Info, Known, Open, Opened, Renewed};
use tonic::{Request, Response, Status, Streaming};

type Renewal = Pin<Box<dyn Future<Output = Result<(i64, Renewed), Status>> + Send>>;

/// Renews one of the caller's sessions. `known` is the stream's cached information about it.
async fn renew(door: Etcd, session: i64, known: Option<Known>) -> Result<(i64, Renewed), Status> {
    let renewed = session::keep_alive(door.keyspace(), session, known).await.map_err(error::of)?;
    if renewed.ttl_s <= 0 {
        door.note_vain("Session/KeepAlive", b"");
    }
    Ok((session, renewed))
}

fn answer((session, renewed): (i64, Renewed)) -> v1::SessionKeepAliveResponse {
    let Renewed { ttl_s, at, .. } = renewed;
    v1::SessionKeepAliveResponse { header: Some(convert::header(at)), session, ttl_s }
}

/// A keep-alive stream. Renewals wait for their commits concurrently and are answered in request
/// order.
struct KeepAlives {
    door: Etcd,
    /// `None` once the client has finished sending.
    requests: Option<MessageReader>,
    known: BTreeMap<i64, Known>,
    open: FuturesOrdered<Renewal>,
}

impl KeepAlives {
    fn answers(mut self) -> Answers {
        Answers::from(async move {
            let answer = self.next().await?;
            Some((answer, self.answers()))
        })
    }

    async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        loop {
            let (requests, open) = (&mut self.requests, &mut self.open);
            let more = requests.is_some() && open.len() < RENEWALS_OPEN;
            if !more && open.is_empty() {
                return None;
            }
            let read = async {
                match requests {
                    Some(requests) if more => requests.next::<v1::SessionKeepAliveRequest>().await,
                    _ => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                Some(renewed) = open.next() => {
                    if let Ok((session, renewed)) = &renewed {
                        match renewed.known {
                            Some(known) => self.known.insert(*session, known),
                            None => self.known.remove(session),
                        };
                    }
                    return Some(renewed.map(|r| Bytes::from(answer(r).encode_to_vec())));
                }
                request = read => match request {
                    Ok(Some(request)) => {
                        let known = self.known.get(&request.session).copied();
                        let renewal = renew(self.door.clone(), request.session, known);
                        self.open.push_back(Box::pin(renewal) as Renewal);
                    }
                    Ok(None) => self.requests = None,
                    Err(e) => return Some(Err(e)),
                },
            }
        }
    }
}

impl Etcd {
    /// Serves a keep-alive stream without tonic, because mostly idle streams must be cheap.
    pub(crate) fn keep_alive_stream(self, requests: MessageReader) -> Answers {
        let (known, open) = (BTreeMap::new(), FuturesOrdered::new());
        KeepAlives { door: self, requests: Some(requests), known, open }.answers()
    }
}

fn info(i: Info) -> v1::SessionInfo {
    v1::SessionInfo {
        session: i.session,
        name: i.record.name,
        ttl_s: i.ttl_s,
        left_ms: i.left_ms,
        lock_delay_s: i.record.lock_delay_s,
        opened_ms: i.record.opened_ms,
        keys: i.keys,
    }
}

#[tonic::async_trait]
impl Session for Etcd {
    async fn open(
        &self,
        request: Request<v1::SessionOpenRequest>,
    ) -> Result<Response<v1::SessionOpenResponse>, Status> {
        let v1::SessionOpenRequest { ttl_s, lock_delay_s, name, within } = request.into_inner();
        let open = Open { name, ttl_s, lock_delay_s, within };
        let opened = session::open(self.keyspace(), open).await.map_err(error::of)?;
        let Opened { session, ttl_s, at } = opened;
        let header = Some(convert::header(at));
        Ok(Response::new(v1::SessionOpenResponse { header, session, ttl_s }))
    }

    type KeepAliveStream = Told<v1::SessionKeepAliveResponse>;

    async fn keep_alive(
        &self,
        request: Request<Streaming<v1::SessionKeepAliveRequest>>,
    ) -> Result<Response<Self::KeepAliveStream>, Status> {
        let door = self.clone();
        let answers = request.into_inner().map(move |message| {
            let door = door.clone();
            async move { renew(door, message?.session, None).await.map(answer) }
        });
        let answers = answers.buffered(RENEWALS_OPEN);
        Ok(Response::new(Box::pin(answers)))
    }

    async fn close(
        &self,
        request: Request<v1::SessionCloseRequest>,
    ) -> Result<Response<v1::SessionCloseResponse>, Status> {
        let session = request.into_inner().session;
        let at = session::close(self.keyspace(), session).await.map_err(error::of)?;
        Ok(Response::new(v1::SessionCloseResponse { header: Some(convert::header(at)) }))
    }

    async fn list(
        &self,
        request: Request<v1::SessionListRequest>,
    ) -> Result<Response<v1::SessionListResponse>, Status> {
        let v1::SessionListRequest { limit, after } = request.into_inner();
        let found = session::list(self.keyspace(), limit, after).await.map_err(error::of)?;
        let sessions = found.sessions.into_iter().map(info).collect();
        let (header, more) = (Some(convert::header(found.at)), found.more);
        Ok(Response::new(v1::SessionListResponse { header, sessions, more }))
    }
}
