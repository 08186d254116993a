//! etcd's Lease service.

use crate::handler::EtcdApi;
use crate::{convert, error, znodes};
use futures_util::{Stream, StreamExt};
use std::pin::Pin;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::lease_server::Lease;
use synod_kv_services::lease::{self, GrantedLease};
use tonic::{Request, Response, Status, Streaming};

/// Minimum TTL in seconds that etcd grants with its default timings.
const ETCD_TTL_MIN: i64 = 2;

/// Maximum in-flight renewals per stream. Clients with many leases pipeline them, and one commit
/// covers them all.
pub(crate) const MAX_PENDING_RENEWALS: usize = 1_024;

#[tonic::async_trait]
impl Lease for EtcdApi {
    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        let pb::LeaseGrantRequest { id, ttl } = request.into_inner();
        let granted = lease::grant(self.keyspace(), id, ttl.max(ETCD_TTL_MIN)).await;
        let GrantedLease { id, ttl_s: ttl, meta } = granted.map_err(error::to_status)?;
        let header = Some(convert::header(meta));
        let error = String::new();
        Ok(Response::new(pb::LeaseGrantResponse { header, id, ttl, error }))
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        let id = request.into_inner().id;
        self.protect_zookeeper_session(id).await?;
        let meta = lease::revoke(self.keyspace(), id).await.map_err(error::to_status)?;
        Ok(Response::new(pb::LeaseRevokeResponse { header: Some(convert::header(meta)) }))
    }

    type LeaseKeepAliveStream =
        Pin<Box<dyn Stream<Item = Result<pb::LeaseKeepAliveResponse, Status>> + Send>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let requires_leader =
            request.metadata().get("hasleader").is_some_and(|v| v.as_bytes() == b"true");
        let api = self.clone();
        let responses = request.into_inner().map(move |message| {
            let api = api.clone();
            async move {
                let id = message?.id;
                if requires_leader && api.has_lost_leader() {
                    return Err(error::no_leader());
                }
                // Take the header before renewing, so that it never claims a later revision than
                // was seen.
                let header = Some(api.current_header());
                let ttl = lease::renew(api.keyspace(), id).await.map_err(error::to_status)?;
                if ttl <= 0 {
                    api.record_ineffective_call("Lease/LeaseKeepAlive", b"");
                }
                Ok(pb::LeaseKeepAliveResponse { header, id, ttl })
            }
        });
        let responses = responses.buffered(MAX_PENDING_RENEWALS);
        Ok(Response::new(Box::pin(responses)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        let r = request.into_inner();
        let found = lease::time_to_live(self.keyspace(), r.id, r.keys).await;
        let (found, meta) = found.map_err(error::to_status)?;
        let found = found.unwrap_or(lease::Lease { remaining_s: -1, ..Default::default() });
        Ok(Response::new(pb::LeaseTimeToLiveResponse {
            header: Some(convert::header(meta)),
            id: r.id,
            ttl: found.remaining_s,
            granted_ttl: found.ttl_s,
            keys: found.keys.into_iter().filter(|key| !znodes::is_hidden(key)).collect(),
        }))
    }

    async fn lease_leases(
        &self,
        _: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        let (ids, meta) = lease::list(self.keyspace()).await.map_err(error::to_status)?;
        let leases = ids.into_iter().map(|id| pb::LeaseStatus { id }).collect();
        let header = Some(convert::header(meta));
        Ok(Response::new(pb::LeaseLeasesResponse { header, leases }))
    }
}
