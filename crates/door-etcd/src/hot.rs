//! The fast path for the most frequent calls, which bypasses tonic. Each call has its own future
//! type, because initializing one large enough for all would take longer than decoding a put.

use crate::access::{Asker, Method, asked_by};
use crate::coord::{check_fence, shown_by};
use crate::etcd::Etcd;
use crate::{error, grpc};
use bytes::Bytes;
use http::HeaderMap;
use prost::Message;
use synod_etcd_proto::etcdserverpb as pb;
use synod_http::{Answer, Request, Subject};
use synod_services::Credentials;
use tonic::{Code, Status};

/// A fast-path call, in the order of [`HOT_PATHS`].
#[derive(Clone, Copy)]
pub(crate) enum Hot {
    Range,
    Put,
    Delete,
    Txn,
}

/// gRPC paths of the fast-path calls, for metrics.
pub(crate) const HOT_PATHS: [&str; 4] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.KV/Put",
    "/etcdserverpb.KV/DeleteRange",
    "/etcdserverpb.KV/Txn",
];

fn about(key: &Bytes) -> Subject {
    Subject { key: key.clone(), revision: 0 }
}

impl Hot {
    /// Identifies a request that the fast path can handle.
    pub fn of(request: &Request) -> Option<Hot> {
        let call = match request.uri().path().strip_prefix("/etcdserverpb.KV/")? {
            "Range" => Hot::Range,
            "Put" => Hot::Put,
            "DeleteRange" => Hot::Delete,
            "Txn" => Hot::Txn,
            _ => return None,
        };
        grpc::is_plain(request).then_some(call)
    }

    pub fn answer(self, door: &Etcd, asker: Asker, request: Request) -> Answer {
        let asker = asker.calling(Method::Static(HOT_PATHS[self as usize]));
        match self {
            Hot::Range => self.run(
                (door, asker, request),
                |m: &pb::RangeRequest| Subject { revision: m.revision, ..about(&m.key) },
                |door, m, _| async move { door.range_as(m, grpc::frame).await },
            ),
            Hot::Put => self.run(
                (door, asker, request),
                |m: &pb::PutRequest| about(&m.key),
                |door, m, shown| async move { door.put(m, shown).await.map(grpc::frame) },
            ),
            Hot::Delete => self.run(
                (door, asker, request),
                |m: &pb::DeleteRangeRequest| about(&m.key),
                |door, m, shown| async move { door.delete_range_as(m, shown, grpc::frame).await },
            ),
            Hot::Txn => self.run(
                (door, asker, request),
                |m: &pb::TxnRequest| m.compare.first().map(|c| about(&c.key)).unwrap_or_default(),
                |door, m, shown| async move { door.txn_as(m, shown, grpc::frame).await },
            ),
        }
    }

    /// Validates the headers and extracts the caller's credentials.
    fn admit(self, door: &Etcd, headers: &HeaderMap) -> Result<Credentials, Status> {
        if grpc::wants_leader(headers) && door.handle().leader().is_none() {
            return Err(error::no_leader());
        }
        check_fence(headers, HOT_PATHS[self as usize])?;
        shown_by(headers)
    }

    /// Runs a call. `call` turns the request into a response [`grpc::frame`]; `subject` extracts
    /// its key for diagnostics.
    fn run<M, F>(
        self,
        (door, asker, request): (&Etcd, Asker, Request),
        subject: fn(&M) -> Subject,
        call: impl FnOnce(Etcd, M, Credentials) -> F + Send + 'static,
    ) -> Answer
    where
        M: Message + Default + 'static,
        F: Future<Output = Result<Bytes, Status>> + Send,
    {
        let started = door.call_metrics().start_hot(self as usize).traced(request.headers());
        let shown = self.admit(door, request.headers());
        let (door, body) = (door.clone(), request.into_body());
        Box::pin(asked_by(asker, async move {
            let mut asked = Subject::default();
            let answered = async {
                let shown = shown?;
                let message = grpc::read_message(body, door.message_bytes_max()).await?;
                asked = subject(&message);
                call(door, message, shown).await
            };
            let (response, code) = match answered.await {
                Ok(frame) => (grpc::ok(frame), Code::Ok),
                Err(status) => (grpc::refused(&status), status.code()),
            };
            started.handled_asked(code, &asked);
            response
        }))
    }
}
