//! Elections with priorities.

use super::fence::parse_sequencer;
use super::{ResponseStream, response_stream};
use crate::handler::EtcdApi;
use crate::{convert, error};
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::election_server::Election;
use synod_kv_coordination::Candidate;
use synod_kv_services::ResponseMeta;
use synod_kv_services::election::{self, CampaignRequest, CandidacyRequest, ElectionState};
use synod_kv_services::lock::AcquiredLock;
use tonic::{Request, Response, Status};

fn observe_response((state, meta): (ElectionState, ResponseMeta)) -> v1::ElectionObserveResponse {
    let leader = state.leader.map(|l| v1::ElectionLeader {
        session: l.session,
        token: l.token,
        value: l.value,
        owner: l.owner,
        since_ms: l.since_ms,
    });
    let candidate = |c: Candidate| v1::ElectionCandidate {
        session: c.session,
        owner: c.record.owner,
        priority: c.record.priority,
        failing: !c.record.healthy,
        preempts: c.record.preempts,
        since_ms: c.record.since_ms,
    };
    let candidates = state.candidates.into_iter().map(candidate).collect();
    v1::ElectionObserveResponse { header: Some(convert::header(meta)), leader, candidates }
}

#[tonic::async_trait]
impl Election for EtcdApi {
    async fn stand(
        &self,
        request: Request<v1::ElectionStandRequest>,
    ) -> Result<Response<v1::ElectionStandResponse>, Status> {
        let r = request.into_inner();
        let candidacy = CandidacyRequest {
            name: r.name,
            session: r.session,
            priority: r.priority,
            healthy: !r.failing,
            preempts: r.preempts,
            owner: r.owner,
        };
        let meta = election::register_candidate(self.keyspace(), candidacy)
            .await
            .map_err(error::to_status)?;
        Ok(Response::new(v1::ElectionStandResponse { header: Some(convert::header(meta)) }))
    }

    async fn campaign(
        &self,
        request: Request<v1::ElectionCampaignRequest>,
    ) -> Result<Response<v1::ElectionCampaignResponse>, Status> {
        let v1::ElectionCampaignRequest { name, session, value, attempt } = request.into_inner();
        let campaign = CampaignRequest { name, session, value, attempt };
        let acquired =
            election::campaign(self.keyspace(), campaign).await.map_err(error::to_status)?;
        let AcquiredLock { sequencer, key, meta } = acquired;
        let header = Some(convert::header(meta));
        let token = sequencer.token;
        let sequencer = sequencer.to_string();
        Ok(Response::new(v1::ElectionCampaignResponse { header, sequencer, token, key }))
    }

    async fn proclaim(
        &self,
        request: Request<v1::ElectionProclaimRequest>,
    ) -> Result<Response<v1::ElectionProclaimResponse>, Status> {
        let r = request.into_inner();
        let s = parse_sequencer(&r.sequencer)?;
        let meta =
            election::proclaim(self.keyspace(), &s, r.value).await.map_err(error::to_status)?;
        Ok(Response::new(v1::ElectionProclaimResponse { header: Some(convert::header(meta)) }))
    }

    async fn resign(
        &self,
        request: Request<v1::ElectionResignRequest>,
    ) -> Result<Response<v1::ElectionResignResponse>, Status> {
        let s = parse_sequencer(&request.into_inner().sequencer)?;
        let meta = election::resign(self.keyspace(), &s).await.map_err(error::to_status)?;
        Ok(Response::new(v1::ElectionResignResponse { header: Some(convert::header(meta)) }))
    }

    async fn withdraw(
        &self,
        request: Request<v1::ElectionWithdrawRequest>,
    ) -> Result<Response<v1::ElectionWithdrawResponse>, Status> {
        let r = request.into_inner();
        let result = election::withdraw(self.keyspace(), &r.name, r.session).await;
        let header = Some(convert::header(result.map_err(error::to_status)?));
        Ok(Response::new(v1::ElectionWithdrawResponse { header }))
    }

    type ObserveStream = ResponseStream<v1::ElectionObserveResponse>;

    async fn observe(
        &self,
        request: Request<v1::ElectionObserveRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let updates = election::observe(self.keyspace(), request.into_inner().name);
        Ok(Response::new(response_stream(updates.map_err(error::to_status)?, observe_response)))
    }
}
