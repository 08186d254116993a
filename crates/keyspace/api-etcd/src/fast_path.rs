//! The fast path for the most frequent calls, which bypasses tonic. Each call has its own future
//! type, because initializing one large enough for all would take longer than decoding a put.

use crate::access::{AuditMethod, CallerContext, run_as_caller};
use crate::handler::EtcdApi;
use crate::synod_v1::{credentials_from, reject_unchecked_fence};
use crate::{error, grpc};
use bytes::Bytes;
use http::HeaderMap;
use prost::Message;
use synod_api_proto::etcdserverpb as pb;
use synod_http::{Request, RequestTarget, ResponseFuture};
use synod_kv_services::WriteCredentials;
use tonic::{Code, Status};

/// A fast-path call, in the order of [`FAST_PATHS`].
#[derive(Clone, Copy)]
pub(crate) enum FastCall {
    Range,
    Put,
    Delete,
    Txn,
}

/// gRPC paths of the fast-path calls, for metrics.
pub(crate) const FAST_PATHS: [&str; 4] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.KV/Put",
    "/etcdserverpb.KV/DeleteRange",
    "/etcdserverpb.KV/Txn",
];

fn key_subject(key: &Bytes) -> RequestTarget {
    RequestTarget { key: key.clone(), revision: 0 }
}

impl FastCall {
    /// Identifies a request that the fast path can handle.
    pub fn from_request(request: &Request) -> Option<FastCall> {
        let call = match request.uri().path().strip_prefix("/etcdserverpb.KV/")? {
            "Range" => FastCall::Range,
            "Put" => FastCall::Put,
            "DeleteRange" => FastCall::Delete,
            "Txn" => FastCall::Txn,
            _ => return None,
        };
        grpc::is_uncompressed(request).then_some(call)
    }

    pub fn handle(self, api: &EtcdApi, caller: CallerContext, request: Request) -> ResponseFuture {
        let caller = caller.with_method(AuditMethod::Static(FAST_PATHS[self as usize]));
        match self {
            FastCall::Range => self.run(
                (api, caller, request),
                |m: &pb::RangeRequest| RequestTarget {
                    revision: m.revision,
                    ..key_subject(&m.key)
                },
                |api, m, _| async move { api.range_with(m, grpc::encode_frame).await },
            ),
            FastCall::Put => self.run(
                (api, caller, request),
                |m: &pb::PutRequest| key_subject(&m.key),
                |api, m, credentials| async move {
                    api.put(m, credentials).await.map(grpc::encode_frame)
                },
            ),
            FastCall::Delete => self.run(
                (api, caller, request),
                |m: &pb::DeleteRangeRequest| key_subject(&m.key),
                |api, m, credentials| async move {
                    api.delete_range_with(m, credentials, grpc::encode_frame).await
                },
            ),
            FastCall::Txn => self.run(
                (api, caller, request),
                |m: &pb::TxnRequest| {
                    m.compare.first().map(|c| key_subject(&c.key)).unwrap_or_default()
                },
                |api, m, credentials| async move {
                    api.txn_with(m, credentials, grpc::encode_frame).await
                },
            ),
        }
    }

    /// Validates the headers and extracts the caller's credentials.
    fn check_headers(self, api: &EtcdApi, headers: &HeaderMap) -> Result<WriteCredentials, Status> {
        if grpc::requires_leader(headers) && api.handle().leader().is_none() {
            return Err(error::no_leader());
        }
        reject_unchecked_fence(headers, FAST_PATHS[self as usize])?;
        credentials_from(headers)
    }

    /// Runs a call. `call` turns the request into a response encoded by [`grpc::encode_frame`];
    /// `subject` extracts its key for diagnostics.
    fn run<M, F>(
        self,
        (api, caller, request): (&EtcdApi, CallerContext, Request),
        subject: fn(&M) -> RequestTarget,
        call: impl FnOnce(EtcdApi, M, WriteCredentials) -> F + Send + 'static,
    ) -> ResponseFuture
    where
        M: Message + Default + 'static,
        F: Future<Output = Result<Bytes, Status>> + Send,
    {
        let timer = api.call_metrics().start_fast(self as usize).with_trace(request.headers());
        let credentials = self.check_headers(api, request.headers());
        let api = api.clone();
        let body = request.into_body();
        Box::pin(run_as_caller(caller, async move {
            let mut call_subject = RequestTarget::default();
            let result = async {
                let credentials = credentials?;
                let message = grpc::read_message(body, api.message_bytes_max()).await?;
                call_subject = subject(&message);
                call(api, message, credentials).await
            };
            let (response, code) = match result.await {
                Ok(frame) => (grpc::ok_response(frame), Code::Ok),
                Err(status) => (grpc::error_response(&status), status.code()),
            };
            timer.finish_with_subject(code, &call_subject);
            response
        }))
    }
}
