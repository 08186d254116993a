//! tonic services for all calls outside the fast path.

use crate::cluster::CellClusterService;
use crate::handler::EtcdApi;
use crate::synod_v1::credentials_from;
use crate::{convert, error, znodes};
use std::pin::Pin;
use std::sync::Arc;
use synod_api_proto::DESCRIPTORS;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::auth_server::AuthServer;
use synod_api_proto::etcdserverpb::cluster_server::ClusterServer;
use synod_api_proto::etcdserverpb::kv_server::{Kv, KvServer};
use synod_api_proto::etcdserverpb::lease_server::LeaseServer;
use synod_api_proto::etcdserverpb::maintenance_server::MaintenanceServer;
use synod_api_proto::healthpb::health_server::HealthServer;
use synod_api_proto::synod::v1::cells_server::CellsServer;
use synod_api_proto::synod::v1::election_server::ElectionServer as SynodElectionServer;
use synod_api_proto::synod::v1::file_server::FileServer;
use synod_api_proto::synod::v1::lock_server::LockServer as SynodLockServer;
use synod_api_proto::synod::v1::resource_server::ResourceServer;
use synod_api_proto::synod::v1::service_server::ServiceServer;
use synod_api_proto::synod::v1::session_server::SessionServer;
use synod_api_proto::synod::v1::transaction_server::TransactionServer;
use synod_api_proto::v3electionpb::election_server::ElectionServer;
use synod_api_proto::v3lockpb::lock_server::LockServer;
use synod_kv_runtime::HostView;
use synod_kv_state::{KeyPermission, PublishedState, RangeRequest};
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

/// Builds the tonic router. `api` handles this cell, and `first` handles cluster-wide services.
/// `with_reflection` adds reflection, which takes longer to build than all the rest.
pub(crate) fn routes(api: &EtcdApi, first: &EtcdApi, with_reflection: bool) -> Routes {
    let max_bytes = api.message_bytes_max();
    let d = || api.clone();
    let f = || first.clone();
    let routes = Routes::new(KvServer::new(d()).max_decoding_message_size(max_bytes))
        .add_service(LeaseServer::new(d()).max_decoding_message_size(max_bytes))
        .add_service(
            ClusterServer::new(CellClusterService { cell: d(), first: f() })
                .max_decoding_message_size(max_bytes),
        )
        .add_service(MaintenanceServer::new(d()).max_decoding_message_size(max_bytes))
        .add_service(AuthServer::new(f()).max_decoding_message_size(max_bytes))
        .add_service(LockServer::new(d()).max_decoding_message_size(max_bytes))
        .add_service(ElectionServer::new(d()).max_decoding_message_size(max_bytes))
        .add_service(SessionServer::new(f()).max_decoding_message_size(max_bytes))
        .add_service(SynodLockServer::new(f()).max_decoding_message_size(max_bytes))
        .add_service(FileServer::new(f()).max_decoding_message_size(max_bytes))
        .add_service(SynodElectionServer::new(f()).max_decoding_message_size(max_bytes))
        .add_service(ServiceServer::new(f()).max_decoding_message_size(max_bytes))
        .add_service(ResourceServer::new(f()).max_decoding_message_size(max_bytes))
        .add_service(CellsServer::new(f()).max_decoding_message_size(max_bytes))
        .add_service(TransactionServer::new(f()).max_decoding_message_size(max_bytes))
        .add_service(HealthServer::new(d()));
    if with_reflection { add_reflection(routes).prepare() } else { routes.prepare() }
}

fn add_reflection(routes: Routes) -> Routes {
    let reflection = || {
        let builder = tonic_reflection::server::Builder::configure();
        builder.register_encoded_file_descriptor_set(DESCRIPTORS)
    };
    // Compiled into this binary, so a decoding failure would fail every test.
    let reflection_v1 = reflection().build_v1().expect("invalid embedded protobuf descriptors");
    // Many tools support only `v1alpha`.
    let reflection_v1alpha =
        reflection().build_v1alpha().expect("invalid embedded protobuf descriptors");
    routes.add_service(reflection_v1).add_service(reflection_v1alpha)
}

/// Pairs read per chunk of a streamed range.
const CHUNK_PAIRS: i64 = 500;
/// Target chunk size in bytes.
const CHUNK_BYTES: usize = 1 << 20;

#[tonic::async_trait]
impl Kv for EtcdApi {
    async fn range(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        EtcdApi::range(self, request.into_inner()).await.map(Response::new)
    }

    type RangeStreamStream =
        Pin<Box<dyn Stream<Item = Result<pb::RangeStreamResponse, Status>> + Send>>;

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let r = request.into_inner();
        if r.key.is_empty() {
            return Err(error::key_not_provided());
        }
        let filtered = r.min_mod_revision != 0
            || r.max_mod_revision != 0
            || r.min_create_revision != 0
            || r.max_create_revision != 0;
        let is_ascending = r.sort_order() != pb::range_request::SortOrder::Descend;
        if filtered || r.sort_target != 0 || !is_ascending {
            // Sorting and filtering need the whole range first.
            let chunks = EtcdApi::range_with(self, r, split_response).await?;
            let chunks = chunks
                .into_iter()
                .map(|chunk| Ok(pb::RangeStreamResponse { range_response: Some(chunk) }));
            return Ok(Response::new(Box::pin(tokio_stream::iter(chunks))));
        }
        let serializable = r.serializable;
        let request = convert::range(r)?;
        let api = self.route_range(&request.range).await?.unwrap_or_else(|| self.clone());
        api.read_barrier(serializable).await?;
        let published = if serializable {
            api.handle().published()
        } else {
            let cell = api.keyspace();
            let range = &request.range;
            cell.wait_until_readable(|p| p.blocks_read(range)).await.map_err(error::to_status)?
        };
        api.check_permission(&request.range, KeyPermission::Read)?;
        let (tx, rx) = tokio::sync::mpsc::channel(2);
        crate::access::spawn(async move {
            if let Err(reason) = stream_range(&api, &published, request, &tx).await {
                let _ = tx.send(Err(reason)).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(rx))))
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        let credentials = credentials_from(request.metadata().as_ref())?;
        EtcdApi::put(self, request.into_inner(), credentials).await.map(Response::new)
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let credentials = credentials_from(request.metadata().as_ref())?;
        EtcdApi::delete_range(self, request.into_inner(), credentials).await.map(Response::new)
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let credentials = credentials_from(request.metadata().as_ref())?;
        EtcdApi::txn(self, request.into_inner(), credentials).await.map(Response::new)
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        EtcdApi::compact(self, request.into_inner()).await.map(Response::new)
    }
}

type ChunkSender = tokio::sync::mpsc::Sender<Result<pb::RangeStreamResponse, Status>>;

/// Streams a range in chunks from one pinned view. A slow client pauses the reads and holds no
/// thread.
async fn stream_range(
    api: &EtcdApi,
    published: &Arc<PublishedState<HostView>>,
    request: RangeRequest,
    tx: &ChunkSender,
) -> Result<(), Status> {
    let header = api.header(published.revision(), api.handle().term());
    let max_pairs = if request.limit > 0 { request.limit } else { i64::MAX };
    let mut chunk = request.clone();
    let mut sent = 0;
    let mut total = None;
    let viewer = api.keyspace().viewer_of(&request.range);
    loop {
        chunk.limit = CHUNK_PAIRS.min(max_pairs - sent).max(1);
        let view = published.clone();
        let query = chunk.clone();
        let read = api.keyspace().run_blocking(move || znodes::read(&view, &query)).await;
        let mut result = read.map_err(error::to_status)??;
        let total = *total.get_or_insert(result.count);
        sent += result.kvs.len() as i64;
        let is_last = request.count_only || !result.more || sent >= max_pairs;
        if let Some(kv) = result.kvs.last() {
            // Continue just after the last key.
            let mut next = kv.key.to_vec();
            next.push(0);
            chunk.range.key = next.into();
        }
        if let Some(viewer) = &viewer {
            result.kvs.iter_mut().for_each(|pair| viewer.show(pair));
        }
        let kvs = result.kvs.into_iter().map(convert::key_value).collect();
        let mut response = pb::RangeResponse { kvs, ..Default::default() };
        if is_last {
            response.header = Some(header);
            response.count = total;
            response.more = sent < total && !request.count_only;
        }
        for response in split_response(response) {
            let chunk = pb::RangeStreamResponse { range_response: Some(response) };
            if tx.send(Ok(chunk)).await.is_err() {
                return Ok(());
            }
        }
        if is_last {
            return Ok(());
        }
    }
}

/// Splits a response into chunks of about [`CHUNK_BYTES`].
fn split_response(mut response: pb::RangeResponse) -> Vec<pb::RangeResponse> {
    let mut chunks = Vec::new();
    let mut kvs = Vec::new();
    let mut bytes = 0;
    for kv in std::mem::take(&mut response.kvs) {
        let size = kv.key.len() + kv.value.len();
        if bytes > 0 && bytes + size > CHUNK_BYTES {
            let kvs = std::mem::take(&mut kvs);
            chunks.push(pb::RangeResponse { kvs, ..Default::default() });
            bytes = 0;
        }
        bytes += size;
        kvs.push(kv);
    }
    response.kvs = kvs;
    chunks.push(response);
    chunks
}
