//! The Lock service: locks with sequencers for fencing.

use super::fence::parse;
use crate::etcd::Etcd;
use crate::{convert, error};
use synod_coord::{Contender, Mode};
use synod_etcd_proto::synod::v1;
use synod_etcd_proto::synod::v1::lock_server::Lock;
use synod_services::lock::{self, Acquire, Acquired};
use tonic::{Request, Response, Status};

fn mode(mode: i32) -> Result<Mode, Status> {
    match v1::LockMode::try_from(mode) {
        Ok(v1::LockMode::Exclusive) => Ok(Mode::Exclusive),
        Ok(v1::LockMode::Shared) => Ok(Mode::Shared),
        Err(_) => Err(Status::invalid_argument(format!("synod: there is no lock mode {mode}"))),
    }
}

fn party(c: &Contender) -> v1::LockParty {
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
impl Lock for Etcd {
    async fn acquire(
        &self,
        request: Request<v1::LockAcquireRequest>,
    ) -> Result<Response<v1::LockAcquireResponse>, Status> {
        let r = request.into_inner();
        let acquire = Acquire {
            name: r.name,
            session: r.session,
            mode: mode(r.mode)?,
            only_try: r.r#try,
            wait_ms: r.wait_ms,
            attempt: r.attempt,
            owner: r.owner,
            value: r.value,
        };
        let held = lock::acquire(self.keyspace(), acquire).await.map_err(error::of)?;
        let Acquired { sequencer, key, at } = held;
        let (header, token) = (Some(convert::header(at)), sequencer.token);
        let sequencer = sequencer.to_string();
        Ok(Response::new(v1::LockAcquireResponse { header, sequencer, token, key }))
    }

    async fn release(
        &self,
        request: Request<v1::LockReleaseRequest>,
    ) -> Result<Response<v1::LockReleaseResponse>, Status> {
        let s = parse(&request.into_inner().sequencer)?;
        let at = lock::release(self.keyspace(), &s).await.map_err(error::of)?;
        Ok(Response::new(v1::LockReleaseResponse { header: Some(convert::header(at)) }))
    }

    async fn check(
        &self,
        request: Request<v1::LockCheckRequest>,
    ) -> Result<Response<v1::LockCheckResponse>, Status> {
        let s = parse(&request.into_inner().sequencer)?;
        let (good, at) = lock::check(self.keyspace(), &s).await.map_err(error::of)?;
        Ok(Response::new(v1::LockCheckResponse { header: Some(convert::header(at)), good }))
    }

    async fn describe(
        &self,
        request: Request<v1::LockDescribeRequest>,
    ) -> Result<Response<v1::LockDescribeResponse>, Status> {
        let name = request.into_inner().name;
        let told = lock::describe(self.keyspace(), &name).await.map_err(error::of)?;
        let holder =
            |c: &Contender| v1::LockParty { sequencer: c.sequencer(&name).to_string(), ..party(c) };
        Ok(Response::new(v1::LockDescribeResponse {
            header: Some(convert::header(told.at)),
            holders: told.holders.iter().map(holder).collect(),
            waiters: told.waiters.iter().map(party).collect(),
            delays: told.delays.iter().map(party).collect(),
        }))
    }
}
