//! A no-op tonic server that decodes each request and returns a fixed value. Its throughput is an
//! upper bound for any tonic server under the same load.

use crate::CliResult;
use clap::Args;
use std::net::SocketAddr;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::kv_server::{Kv, KvServer};
use synod_api_proto::mvccpb::KeyValue;
use tonic::{Request, Response, Status};

/// Arguments of `synod bench nothing`.
#[derive(Args)]
pub struct NoopArgs {
    /// Address to listen on
    #[arg(
        long,
        env = "SYNOD_ENDPOINTS",
        default_value = "127.0.0.1:2379",
        value_name = "HOST:PORT"
    )]
    listen: SocketAddr,
}

struct NoopKv(pb::RangeResponse);

type RpcResult<T> = Result<Response<T>, Status>;

fn unsupported<T>() -> RpcResult<T> {
    Err(Status::unimplemented("this server answers ranges and puts, and does nothing"))
}

#[tonic::async_trait]
impl Kv for NoopKv {
    type RangeStreamStream = tokio_stream::Empty<Result<pb::RangeStreamResponse, Status>>;

    async fn range(&self, _: Request<pb::RangeRequest>) -> RpcResult<pb::RangeResponse> {
        Ok(Response::new(self.0.clone()))
    }

    async fn put(&self, _: Request<pb::PutRequest>) -> RpcResult<pb::PutResponse> {
        Ok(Response::new(pb::PutResponse::default()))
    }

    async fn range_stream(
        &self,
        _: Request<pb::RangeRequest>,
    ) -> RpcResult<Self::RangeStreamStream> {
        unsupported()
    }

    async fn delete_range(
        &self,
        _: Request<pb::DeleteRangeRequest>,
    ) -> RpcResult<pb::DeleteRangeResponse> {
        unsupported()
    }

    async fn txn(&self, _: Request<pb::TxnRequest>) -> RpcResult<pb::TxnResponse> {
        unsupported()
    }

    async fn compact(
        &self,
        _: Request<pb::CompactionRequest>,
    ) -> RpcResult<pb::CompactionResponse> {
        unsupported()
    }
}

/// Serves until the process is killed.
pub async fn run(args: NoopArgs) -> CliResult {
    let kv = KeyValue {
        key: super::kv::key(0),
        value: vec![b'a'; 256].into(),
        create_revision: 2,
        mod_revision: 2,
        version: 1,
        ..Default::default()
    };
    let response = pb::RangeResponse { count: 1, kvs: vec![kv], ..Default::default() };
    let server = tonic::transport::Server::builder().tcp_nodelay(true);
    let mut server = server.initial_connection_window_size(16 << 20);
    let served = server.add_service(KvServer::new(NoopKv(response))).serve(args.listen).await;
    served.map_err(|e| format!("cannot serve on {}: {e}", args.listen))
}
