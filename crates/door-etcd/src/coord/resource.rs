//! Machine resource grants for programs that do not run as jobs.

use crate::etcd::Etcd;
use crate::{convert, error};
use synod_etcd_proto::synod::v1;
use synod_etcd_proto::synod::v1::resource_server::Resource;
use synod_schedule::{Amounts, Ask, Constraint, GpuNeed, GpuPart, Held, Needs, Test, WHOLE};
use synod_services::resource::{self, Acquire, Info};
use tonic::{Request, Response, Status};

/// Default queue and priority.
const QUEUE: &str = "default";
const PRIORITY: u32 = 50;

fn port(port: u32) -> Result<Option<u16>, Status> {
    let bad = |_| Status::invalid_argument(format!("synod: there is no port {port}"));
    Ok(Some(u16::try_from(port).map_err(bad)?).filter(|port| *port > 0))
}

fn gpus(gpus: v1::GpuNeeds) -> GpuNeed {
    let v1::GpuNeeds { count, share_milli, model, memory } = gpus;
    GpuNeed { count, milli: if share_milli == 0 { WHOLE } else { share_milli }, model, memory }
}

fn constraint(constraint: v1::NodeConstraint) -> Constraint {
    let v1::NodeConstraint { attribute, value, unlike } = constraint;
    Constraint { attribute, test: if unlike { Test::IsNot } else { Test::Is }, value }
}

fn asked(r: v1::ResourceAcquireRequest) -> Result<Acquire, Status> {
    let needs = r.needs.unwrap_or_default();
    let priority = r.priority.unwrap_or(PRIORITY);
    let (cores, memory, disk) = (needs.cores_milli, needs.memory, needs.disk);
    let ask = Ask {
        needs: Needs {
            amounts: Amounts { cores, memory, disk, bandwidth: needs.bandwidth, gpus: 0 },
            gpus: needs.gpus.map(gpus),
            ports: needs.ports.into_iter().map(port).collect::<Result<_, _>>()?,
            licences: needs.licences.into_iter().collect(),
        },
        constraints: needs.constraints.into_iter().map(constraint).collect(),
        queue: if r.queue.is_empty() { QUEUE.into() } else { r.queue },
        // Saturate, so that validation rejects the value as too large.
        priority: u8::try_from(priority).unwrap_or(u8::MAX),
        owner: r.owner,
        asked_ms: 0,
    };
    Ok(Acquire { session: r.session, attempt: r.attempt, ask, wait_ms: r.wait_ms })
}

fn shares(held: &Held) -> Vec<v1::GpuShare> {
    let share = |part: &GpuPart| v1::GpuShare { id: part.id.clone(), share_milli: part.milli };
    held.holds.gpus.iter().map(share).collect()
}

fn ports(held: &Held) -> Vec<u32> {
    held.holds.ports.iter().map(|port| u32::from(*port)).collect()
}

fn told(info: Info) -> v1::ResourceGrant {
    let Info { session, attempt, ask, held } = info;
    let (held, token) = held.unwrap_or_default();
    v1::ResourceGrant {
        session,
        attempt,
        owner: ask.owner,
        asked_ms: ask.asked_ms,
        gpus: shares(&held),
        ports: ports(&held),
        node: held.node,
        token,
    }
}

#[tonic::async_trait]
impl Resource for Etcd {
    async fn acquire(
        &self,
        request: Request<v1::ResourceAcquireRequest>,
    ) -> Result<Response<v1::ResourceAcquireResponse>, Status> {
        let acquire = asked(request.into_inner())?;
        let got = resource::acquire(self.keyspace(), acquire).await.map_err(error::of)?;
        Ok(Response::new(v1::ResourceAcquireResponse {
            header: Some(convert::header(got.at)),
            gpus: shares(&got.held),
            ports: ports(&got.held),
            node: got.held.node,
            token: got.token,
            attempt: got.attempt,
            key: got.key,
        }))
    }

    async fn release(
        &self,
        request: Request<v1::ResourceReleaseRequest>,
    ) -> Result<Response<v1::ResourceReleaseResponse>, Status> {
        let v1::ResourceReleaseRequest { session, attempt } = request.into_inner();
        let done = resource::release(self.keyspace(), session, attempt).await;
        let header = Some(convert::header(done.map_err(error::of)?));
        Ok(Response::new(v1::ResourceReleaseResponse { header }))
    }

    async fn list(
        &self,
        _: Request<v1::ResourceListRequest>,
    ) -> Result<Response<v1::ResourceListResponse>, Status> {
        let (all, at) = resource::list(self.keyspace()).await.map_err(error::of)?;
        Ok(Response::new(v1::ResourceListResponse {
            header: Some(convert::header(at)),
            grants: all.into_iter().map(told).collect(),
        }))
    }
}
