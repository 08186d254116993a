//! etcd's elections.

use crate::handler::EtcdApi;
use crate::synod_v1::{ResponseStream, response_stream};
use crate::{convert, error};
use synod_api_proto::v3electionpb as v3;
use synod_api_proto::v3electionpb::election_server::Election;
use synod_kv_services::ResponseMeta;
use synod_kv_services::etcd_concurrency::{self, LeaderKey};
use synod_kv_state::KeyValue;
use tonic::{Request, Response, Status};

fn leader_key(r: Option<v3::LeaderKey>) -> Result<LeaderKey, Status> {
    let r = r.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))?;
    Ok(LeaderKey { key: r.key, revision: r.rev, lease: r.lease })
}

fn leader_response((kv, meta): (KeyValue, ResponseMeta)) -> v3::LeaderResponse {
    let header = Some(convert::header(meta));
    let kv = Some(convert::key_value(kv));
    v3::LeaderResponse { header, kv }
}

#[tonic::async_trait]
impl Election for EtcdApi {
    async fn campaign(
        &self,
        request: Request<v3::CampaignRequest>,
    ) -> Result<Response<v3::CampaignResponse>, Status> {
        let r = request.into_inner();
        let elected = etcd_concurrency::campaign(self.keyspace(), &r.name, r.lease, r.value).await;
        let LeaderKey { key, revision: rev, lease } = elected.map_err(error::to_status)?;
        let leader = Some(v3::LeaderKey { name: r.name, key, rev, lease });
        Ok(Response::new(v3::CampaignResponse { header: Some(self.current_header()), leader }))
    }

    async fn proclaim(
        &self,
        request: Request<v3::ProclaimRequest>,
    ) -> Result<Response<v3::ProclaimResponse>, Status> {
        let r = request.into_inner();
        let result =
            etcd_concurrency::proclaim(self.keyspace(), &leader_key(r.leader)?, r.value).await;
        let header = Some(convert::header(result.map_err(error::to_status)?));
        Ok(Response::new(v3::ProclaimResponse { header }))
    }

    async fn leader(
        &self,
        request: Request<v3::LeaderRequest>,
    ) -> Result<Response<v3::LeaderResponse>, Status> {
        let found = etcd_concurrency::leader(self.keyspace(), &request.into_inner().name).await;
        Ok(Response::new(leader_response(found.map_err(error::to_status)?)))
    }

    type ObserveStream = ResponseStream<v3::LeaderResponse>;

    async fn observe(
        &self,
        request: Request<v3::LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let leaders = etcd_concurrency::observe(self.keyspace(), request.into_inner().name);
        Ok(Response::new(response_stream(leaders, leader_response)))
    }

    async fn resign(
        &self,
        request: Request<v3::ResignRequest>,
    ) -> Result<Response<v3::ResignResponse>, Status> {
        let leader = leader_key(request.into_inner().leader)?;
        let meta =
            etcd_concurrency::resign(self.keyspace(), &leader).await.map_err(error::to_status)?;
        Ok(Response::new(v3::ResignResponse { header: Some(convert::header(meta)) }))
    }
}
