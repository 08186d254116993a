//! The Lock service: locks with sequencers for fencing.

use super::fence::parse_sequencer;
use crate::handler::EtcdApi;
use crate::{convert, error};
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::lock_server::Lock;
use synod_http::{Resource, timed_use};
use synod_kv_coordination::{Contender, Mode};
use synod_kv_services::lock::{self, AcquireRequest, AcquiredLock};
use tonic::{Request, Response, Status};

fn mode_from_proto(mode: i32) -> Result<Mode, Status> {
    match v1::LockMode::try_from(mode) {
        Ok(v1::LockMode::Exclusive) => Ok(Mode::Exclusive),
        Ok(v1::LockMode::Shared) => Ok(Mode::Shared),
        Err(_) => Err(Status::invalid_argument(format!("synod: unknown lock mode {mode}"))),
    }
}

fn party_to_proto(c: &Contender) -> v1::LockParty {
    let mode = match c.claim.mode() {
        Mode::Exclusive => v1::LockMode::Exclusive,
        Mode::Shared => v1::LockMode::Shared,
    };
    v1::LockParty {
        sequencer: String::new(),
        token: c.kv.create_revision,
        session: c.claim.guards().unwrap_or(c.kv.lease),
        mode: mode.into(),
        owner: lock::owner(c),
        asked_ms: c.claim.asked_ms,
        held_ms: c.claim.held_ms,
        key: c.kv.key.clone(),
    }
}

#[tonic::async_trait]
impl Lock for EtcdApi {
    async fn acquire(
        &self,
        request: Request<v1::LockAcquireRequest>,
    ) -> Result<Response<v1::LockAcquireResponse>, Status> {
        let r = request.into_inner();
        let acquire = AcquireRequest {
            name: r.name,
            session: r.session,
            mode: mode_from_proto(r.mode)?,
            try_only: r.r#try,
            wait_ms: r.wait_ms,
            attempt: r.attempt,
            owner: r.owner,
            value: r.value,
        };
        let name = acquire.name.clone();
        let acquiring = lock::acquire(self.keyspace(), acquire);
        let grant = timed_use(Resource::Lock, name.as_ref(), "acquire", acquiring)
            .await
            .map_err(error::to_status)?;
        let AcquiredLock { sequencer, key, meta } = grant;
        let header = Some(convert::header(meta));
        let token = sequencer.token;
        let sequencer = sequencer.to_string();
        Ok(Response::new(v1::LockAcquireResponse { header, sequencer, token, key }))
    }

    async fn release(
        &self,
        request: Request<v1::LockReleaseRequest>,
    ) -> Result<Response<v1::LockReleaseResponse>, Status> {
        let s = parse_sequencer(&request.into_inner().sequencer)?;
        let meta = lock::release(self.keyspace(), &s).await.map_err(error::to_status)?;
        Ok(Response::new(v1::LockReleaseResponse { header: Some(convert::header(meta)) }))
    }

    async fn check(
        &self,
        request: Request<v1::LockCheckRequest>,
    ) -> Result<Response<v1::LockCheckResponse>, Status> {
        let s = parse_sequencer(&request.into_inner().sequencer)?;
        let (good, meta) = lock::check(self.keyspace(), &s).await.map_err(error::to_status)?;
        Ok(Response::new(v1::LockCheckResponse { header: Some(convert::header(meta)), good }))
    }

    async fn describe(
        &self,
        request: Request<v1::LockDescribeRequest>,
    ) -> Result<Response<v1::LockDescribeResponse>, Status> {
        let name = request.into_inner().name;
        let description = lock::describe(self.keyspace(), &name).await.map_err(error::to_status)?;
        let holder = |c: &Contender| v1::LockParty {
            sequencer: c.sequencer(&name).to_string(),
            ..party_to_proto(c)
        };
        Ok(Response::new(v1::LockDescribeResponse {
            header: Some(convert::header(description.meta)),
            holders: description.holders.iter().map(holder).collect(),
            waiters: description.waiters.iter().map(party_to_proto).collect(),
            delays: description.delays.iter().map(party_to_proto).collect(),
        }))
    }
}
