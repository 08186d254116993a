//! The service registry.

use crate::handler::EtcdApi;
use crate::{convert, error};
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::service_server::Service;
use synod_kv_coordination::{HealthReport, Instance, InstanceRecord, ServiceMode};
use synod_kv_services::registry::{self, InstanceCounts, ListRequest, RegisterRequest};
use tonic::{Request, Response, Status};

fn invalid_argument(reason: String) -> Status {
    Status::invalid_argument(format!("synod: {reason}"))
}

fn register_from_proto(r: v1::ServiceRegisterRequest) -> Result<RegisterRequest, Status> {
    let mode = match v1::ServiceMode::try_from(r.mode) {
        Ok(v1::ServiceMode::ActivePassive) => ServiceMode::ActivePassive,
        Ok(v1::ServiceMode::ActiveActive) => ServiceMode::ActiveActive,
        Err(_) => return Err(invalid_argument(format!("unknown service mode {}", r.mode))),
    };
    let healthy = match v1::InstanceHealth::try_from(r.health) {
        Ok(v1::InstanceHealth::NotChecked) => None,
        Ok(v1::InstanceHealth::Healthy) => Some(true),
        Ok(v1::InstanceHealth::Failing) => Some(false),
        Err(_) => return Err(invalid_argument(format!("unknown health status {}", r.health))),
    };
    let record = InstanceRecord {
        address: r.address,
        mode,
        healthy,
        why: r.why,
        active: r.active,
        token: r.token,
        since_ms: 0,
        weight: r.weight,
        version: r.version,
        tags: r.tags,
        needs: r.needs,
    };
    Ok(RegisterRequest { service: r.service, instance: r.instance, session: r.session, record })
}

fn instance_to_proto(i: Instance) -> v1::ServiceInstance {
    let mode = match i.record.mode {
        ServiceMode::ActivePassive => v1::ServiceMode::ActivePassive,
        ServiceMode::ActiveActive => v1::ServiceMode::ActiveActive,
    };
    let health = match i.record.healthy {
        None => v1::InstanceHealth::NotChecked,
        Some(true) => v1::InstanceHealth::Healthy,
        Some(false) => v1::InstanceHealth::Failing,
    };
    v1::ServiceInstance {
        active: i.is_active(),
        service: i.service,
        instance: i.instance,
        session: i.session,
        address: i.record.address,
        mode: mode.into(),
        health: health.into(),
        why: i.record.why,
        token: i.record.token,
        since_ms: i.record.since_ms,
        silent: i.silent.unwrap_or_default(),
        ends_ms: i.ends_ms,
        weight: i.record.weight,
        version: i.record.version,
        tags: i.record.tags,
        needs: i.record.needs,
    }
}

#[tonic::async_trait]
impl Service for EtcdApi {
    async fn register(
        &self,
        request: Request<v1::ServiceRegisterRequest>,
    ) -> Result<Response<v1::ServiceRegisterResponse>, Status> {
        let r = register_from_proto(request.into_inner())?;
        let meta = registry::register(self.keyspace(), r).await.map_err(error::to_status)?;
        Ok(Response::new(v1::ServiceRegisterResponse { header: Some(convert::header(meta)) }))
    }

    async fn report(
        &self,
        request: Request<v1::ServiceReportRequest>,
    ) -> Result<Response<v1::ServiceReportResponse>, Status> {
        let v1::ServiceReportRequest { service, instance, healthy, why: message } =
            request.into_inner();
        let report = HealthReport { healthy, message };
        let result = registry::report(self.keyspace(), &service, &instance, report).await;
        let header = Some(convert::header(result.map_err(error::to_status)?));
        Ok(Response::new(v1::ServiceReportResponse { header }))
    }

    async fn list(
        &self,
        request: Request<v1::ServiceListRequest>,
    ) -> Result<Response<v1::ServiceListResponse>, Status> {
        let v1::ServiceListRequest { service, limit, after } = request.into_inner();
        let page = ListRequest { service, limit, after };
        let found = registry::list(self.keyspace(), page).await.map_err(error::to_status)?;
        Ok(Response::new(v1::ServiceListResponse {
            header: Some(convert::header(found.meta)),
            instances: found.instances.into_iter().map(instance_to_proto).collect(),
            more: found.has_more,
        }))
    }

    async fn health(
        &self,
        request: Request<v1::ServiceHealthRequest>,
    ) -> Result<Response<v1::ServiceHealthResponse>, Status> {
        let service = request.into_inner().service;
        let counts = registry::health(self.keyspace(), &service).await.map_err(error::to_status)?;
        let InstanceCounts { active, healthy, instances, meta } = counts;
        let header = Some(convert::header(meta));
        Ok(Response::new(v1::ServiceHealthResponse { header, active, healthy, instances }))
    }

    async fn failover(
        &self,
        request: Request<v1::ServiceFailoverRequest>,
    ) -> Result<Response<v1::ServiceFailoverResponse>, Status> {
        let r = request.into_inner();
        let result = registry::hand_over(self.keyspace(), &r.service, &r.to, r.wait_ms).await;
        let (after, meta) = result.map_err(error::to_status)?;
        Ok(Response::new(v1::ServiceFailoverResponse {
            header: Some(convert::header(meta)),
            instance: after.instance,
            token: after.record.token,
        }))
    }
}
