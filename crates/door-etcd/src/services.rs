//! tonic services for all calls outside the fast path.

use crate::cluster::MembersOf;
use crate::coord::shown_by;
use crate::etcd::Etcd;
use crate::{convert, error};
use std::pin::Pin;
use std::sync::Arc;
use synod_etcd_proto::DESCRIPTORS;
use synod_etcd_proto::etcdserverpb as pb;
use synod_etcd_proto::etcdserverpb::auth_server::AuthServer;
use synod_etcd_proto::etcdserverpb::cluster_server::ClusterServer;
use synod_etcd_proto::etcdserverpb::kv_server::{Kv, KvServer};
use synod_etcd_proto::etcdserverpb::lease_server::LeaseServer;
use synod_etcd_proto::etcdserverpb::maintenance_server::MaintenanceServer;
use synod_etcd_proto::healthpb::health_server::HealthServer;
use synod_etcd_proto::synod::v1::cells_server::CellsServer;
use synod_etcd_proto::synod::v1::election_server::ElectionServer as SynodElectionServer;
use synod_etcd_proto::synod::v1::file_server::FileServer;
use synod_etcd_proto::synod::v1::lock_server::LockServer as SynodLockServer;
use synod_etcd_proto::synod::v1::resource_server::ResourceServer;
use synod_etcd_proto::synod::v1::service_server::ServiceServer;
use synod_etcd_proto::synod::v1::session_server::SessionServer;
use synod_etcd_proto::synod::v1::transaction_server::TransactionServer;
use synod_etcd_proto::v3electionpb::election_server::ElectionServer;
use synod_etcd_proto::v3lockpb::lock_server::LockServer;
use synod_host::HostView;
use synod_mvcc::{Published, RangeRequest, Right};
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

/// Builds the tonic router. `door` handles this cell, and `first` handles cluster-wide services.
/// `describes` adds reflection, which takes longer to build than all the rest.
pub(crate) fn routes(door: &Etcd, first: &Etcd, describes: bool) -> Routes {
    let most = door.message_bytes_max();
    let (d, f) = (|| door.clone(), || first.clone());
    let routes = Routes::new(KvServer::new(d()).max_decoding_message_size(most))
        .add_service(LeaseServer::new(d()).max_decoding_message_size(most))
        .add_service(
            ClusterServer::new(MembersOf { cell: d(), first: f() }).max_decoding_message_size(most),
        )
        .add_service(MaintenanceServer::new(d()).max_decoding_message_size(most))
        .add_service(AuthServer::new(f()).max_decoding_message_size(most))
        .add_service(LockServer::new(d()).max_decoding_message_size(most))
        .add_service(ElectionServer::new(d()).max_decoding_message_size(most))
        .add_service(SessionServer::new(f()).max_decoding_message_size(most))
        .add_service(SynodLockServer::new(f()).max_decoding_message_size(most))
        .add_service(FileServer::new(f()).max_decoding_message_size(most))
        .add_service(SynodElectionServer::new(f()).max_decoding_message_size(most))
        .add_service(ServiceServer::new(f()).max_decoding_message_size(most))
        .add_service(ResourceServer::new(f()).max_decoding_message_size(most))
        .add_service(CellsServer::new(f()).max_decoding_message_size(most))
        .add_service(TransactionServer::new(f()).max_decoding_message_size(most))
        .add_service(HealthServer::new(d()));
    if describes { describe(routes).prepare() } else { routes.prepare() }
}

fn describe(routes: Routes) -> Routes {
    let reflection = || {
        let all = tonic_reflection::server::Builder::configure();
        all.register_encoded_file_descriptor_set(DESCRIPTORS)
    };
    // Compiled into this binary, so a decoding failure would fail every test.
    let newer = reflection().build_v1().expect("the descriptors of this build");
    // Many tools support only `v1alpha`.
    let older = reflection().build_v1alpha().expect("the descriptors of this build");
    routes.add_service(newer).add_service(older)
}

/// Pairs read per chunk of a streamed range.
const STREAM_PAIRS: i64 = 500;
/// Target chunk size in bytes.
const STREAM_BYTES: usize = 1 << 20;

#[tonic::async_trait]
impl Kv for Etcd {
    async fn range(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        Etcd::range(self, request.into_inner()).await.map(Response::new)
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
        let ascends = r.sort_order() != pb::range_request::SortOrder::Descend;
        if filtered || r.sort_target != 0 || !ascends {
            // Sorting and filtering need the whole range first.
            let pieces = Etcd::range_as(self, r, split).await?;
            let pieces = pieces
                .into_iter()
                .map(|piece| Ok(pb::RangeStreamResponse { range_response: Some(piece) }));
            return Ok(Response::new(Box::pin(tokio_stream::iter(pieces))));
        }
        let serializable = r.serializable;
        let request = convert::range(r)?;
        let door = self.of_range(&request.range)?.unwrap_or_else(|| self.clone());
        door.read_barrier(serializable).await?;
        let published = match serializable {
            true => door.handle().published(),
            false => {
                let (cell, range) = (door.keyspace(), &request.range);
                cell.until_readable(|p| p.bars_reading(range)).await.map_err(error::of)?
            }
        };
        door.permit(&request.range, Right::Read)?;
        let (tx, rx) = tokio::sync::mpsc::channel(2);
        crate::access::spawn(async move {
            if let Err(why) = stream_range(&door, &published, request, &tx).await {
                let _ = tx.send(Err(why)).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(rx))))
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        let shown = shown_by(request.metadata().as_ref())?;
        Etcd::put(self, request.into_inner(), shown).await.map(Response::new)
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let shown = shown_by(request.metadata().as_ref())?;
        Etcd::delete_range(self, request.into_inner(), shown).await.map(Response::new)
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let shown = shown_by(request.metadata().as_ref())?;
        Etcd::txn(self, request.into_inner(), shown).await.map(Response::new)
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        Etcd::compact(self, request.into_inner()).await.map(Response::new)
    }
}

type Pieces = tokio::sync::mpsc::Sender<Result<pb::RangeStreamResponse, Status>>;

/// Streams a range in chunks from one pinned view. A slow client pauses the reads and holds no
/// thread.
async fn stream_range(
    door: &Etcd,
    published: &Arc<Published<HostView>>,
    request: RangeRequest,
    tx: &Pieces,
) -> Result<(), Status> {
    let header = door.header(published.revision(), door.handle().term());
    let wanted = if request.limit > 0 { request.limit } else { i64::MAX };
    let mut piece = request.clone();
    let (mut sent, mut total) = (0, None);
    loop {
        piece.limit = STREAM_PAIRS.min(wanted - sent).max(1);
        let (view, asked) = (published.clone(), piece.clone());
        let read = door.keyspace().beside(move || view.range(&asked)).await;
        let result = read.map_err(error::of)?.map_err(error::of)?.map_err(error::of)?;
        let total = *total.get_or_insert(result.count);
        sent += result.kvs.len() as i64;
        let last = request.count_only || !result.more || sent >= wanted;
        if let Some(kv) = result.kvs.last() {
            // Continue just after the last key.
            let mut next = kv.key.to_vec();
            next.push(0);
            piece.range.key = next.into();
        }
        let kvs = result.kvs.into_iter().map(convert::key_value).collect();
        let mut response = pb::RangeResponse { kvs, ..Default::default() };
        if last {
            response.header = Some(header);
            response.count = total;
            response.more = sent < total && !request.count_only;
        }
        for response in split(response) {
            let piece = pb::RangeStreamResponse { range_response: Some(response) };
            if tx.send(Ok(piece)).await.is_err() {
                return Ok(());
            }
        }
        if last {
            return Ok(());
        }
    }
}

/// Splits a response into chunks of about [`STREAM_BYTES`].
fn split(mut response: pb::RangeResponse) -> Vec<pb::RangeResponse> {
    let mut pieces = Vec::new();
    let mut kvs = Vec::new();
    let mut bytes = 0;
    for kv in std::mem::take(&mut response.kvs) {
        let size = kv.key.len() + kv.value.len();
        if bytes > 0 && bytes + size > STREAM_BYTES {
            let kvs = std::mem::take(&mut kvs);
            pieces.push(pb::RangeResponse { kvs, ..Default::default() });
            bytes = 0;
        }
        bytes += size;
        kvs.push(kv);
    }
    response.kvs = kvs;
    pieces.push(response);
    pieces
}
