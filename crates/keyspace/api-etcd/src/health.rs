//! The standard gRPC health check. As in etcd, a member reports serving even without a leader:
//! supervisors restart unhealthy members, which would not restore a quorum.

use crate::gateway::DESCRIPTOR_POOL;
use crate::handler::EtcdApi;
use std::pin::Pin;
use synod_api_proto::healthpb::health_check_response::ServingStatus;
use synod_api_proto::healthpb::health_server::Health;
use synod_api_proto::healthpb::{HealthCheckRequest, HealthCheckResponse};
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status};

/// Returns whether `service` is a known service, or empty for the whole server.
fn is_known_service(service: &str) -> bool {
    service.is_empty() || DESCRIPTOR_POOL.get_service_by_name(service).is_some()
}

#[tonic::async_trait]
impl Health for EtcdApi {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        if !is_known_service(&request.into_inner().service) {
            return Err(Status::not_found("unknown service"));
        }
        Ok(Response::new(HealthCheckResponse { status: ServingStatus::Serving.into() }))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let status = if is_known_service(&request.into_inner().service) {
            ServingStatus::Serving
        } else {
            ServingStatus::ServiceUnknown
        };
        let first = tokio_stream::once(Ok(HealthCheckResponse { status: status.into() }));
        Ok(Response::new(Box::pin(first.chain(tokio_stream::pending()))))
    }
}
