//! Machine resource grants for programs that do not run as jobs.

use crate::handler::EtcdApi;
use crate::{convert, error};
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::resource_server::Resource;
use synod_jobs_placement::{
    Constraint, GpuAllocation, GpuRequest, GrantedReservation, Operator, Requirements,
    ReservationRequest, Resources, WHOLE_GPU,
};
use synod_kv_services::resource::{self, AcquireRequest, RequestInfo};
use tonic::{Request, Response, Status};

/// Default queue and priority.
const DEFAULT_QUEUE: &str = "default";
const DEFAULT_PRIORITY: u32 = 50;

fn parse_port(port: u32) -> Result<Option<u16>, Status> {
    let invalid_port = |_| Status::invalid_argument(format!("synod: invalid port {port}"));
    Ok(Some(u16::try_from(port).map_err(invalid_port)?).filter(|port| *port > 0))
}

fn gpus_from_proto(gpus: v1::GpuNeeds) -> GpuRequest {
    let v1::GpuNeeds { count, share_milli, model, memory } = gpus;
    GpuRequest {
        count,
        milli: if share_milli == 0 { WHOLE_GPU } else { share_milli },
        model,
        memory,
    }
}

fn constraint_from_proto(constraint: v1::NodeConstraint) -> Constraint {
    let v1::NodeConstraint { attribute, value, unlike } = constraint;
    Constraint { attribute, operator: if unlike { Operator::IsNot } else { Operator::Is }, value }
}

fn acquire_from_proto(r: v1::ResourceAcquireRequest) -> Result<AcquireRequest, Status> {
    let requirements = r.needs.unwrap_or_default();
    let priority = r.priority.unwrap_or(DEFAULT_PRIORITY);
    let cores = requirements.cores_milli;
    let memory = requirements.memory;
    let disk = requirements.disk;
    let request = ReservationRequest {
        requirements: Requirements {
            amounts: Resources { cores, memory, disk, bandwidth: requirements.bandwidth, gpus: 0 },
            gpus: requirements.gpus.map(gpus_from_proto),
            ports: requirements.ports.into_iter().map(parse_port).collect::<Result<_, _>>()?,
            licences: requirements.licences.into_iter().collect(),
        },
        constraints: requirements.constraints.into_iter().map(constraint_from_proto).collect(),
        queue: if r.queue.is_empty() { DEFAULT_QUEUE.into() } else { r.queue },
        // Saturate, so that validation rejects the value as too large.
        priority: u8::try_from(priority).unwrap_or(u8::MAX),
        owner: r.owner,
        requested_ms: 0,
    };
    Ok(AcquireRequest { session: r.session, attempt: r.attempt, request, wait_ms: r.wait_ms })
}

fn gpu_shares(reservation: &GrantedReservation) -> Vec<v1::GpuShare> {
    let share =
        |part: &GpuAllocation| v1::GpuShare { id: part.id.clone(), share_milli: part.milli };
    reservation.allocation.gpus.iter().map(share).collect()
}

fn held_ports(reservation: &GrantedReservation) -> Vec<u32> {
    reservation.allocation.ports.iter().map(|port| u32::from(*port)).collect()
}

fn grant_to_proto(info: RequestInfo) -> v1::ResourceGrant {
    let RequestInfo { session, attempt, request, grant } = info;
    let (grant, token) = grant.unwrap_or_default();
    v1::ResourceGrant {
        session,
        attempt,
        owner: request.owner,
        asked_ms: request.requested_ms,
        gpus: gpu_shares(&grant),
        ports: held_ports(&grant),
        node: grant.node,
        token,
    }
}

#[tonic::async_trait]
impl Resource for EtcdApi {
    async fn acquire(
        &self,
        request: Request<v1::ResourceAcquireRequest>,
    ) -> Result<Response<v1::ResourceAcquireResponse>, Status> {
        let acquire = acquire_from_proto(request.into_inner())?;
        let acquired =
            resource::acquire(self.keyspace(), acquire).await.map_err(error::to_status)?;
        Ok(Response::new(v1::ResourceAcquireResponse {
            header: Some(convert::header(acquired.meta)),
            gpus: gpu_shares(&acquired.grant),
            ports: held_ports(&acquired.grant),
            node: acquired.grant.node,
            token: acquired.token,
            attempt: acquired.attempt,
            key: acquired.key,
        }))
    }

    async fn release(
        &self,
        request: Request<v1::ResourceReleaseRequest>,
    ) -> Result<Response<v1::ResourceReleaseResponse>, Status> {
        let v1::ResourceReleaseRequest { session, attempt } = request.into_inner();
        let result = resource::release(self.keyspace(), session, attempt).await;
        let header = Some(convert::header(result.map_err(error::to_status)?));
        Ok(Response::new(v1::ResourceReleaseResponse { header }))
    }

    async fn list(
        &self,
        _: Request<v1::ResourceListRequest>,
    ) -> Result<Response<v1::ResourceListResponse>, Status> {
        let (resources, meta) = resource::list(self.keyspace()).await.map_err(error::to_status)?;
        Ok(Response::new(v1::ResourceListResponse {
            header: Some(convert::header(meta)),
            grants: resources.into_iter().map(grant_to_proto).collect(),
        }))
    }
}
