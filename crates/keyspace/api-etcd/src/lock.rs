//! etcd's locks.

use crate::handler::EtcdApi;
use crate::{convert, error};
use synod_api_proto::v3lockpb;
use synod_api_proto::v3lockpb::lock_server::Lock;
use synod_http::{Resource, timed_use};
use synod_kv_services::etcd_concurrency;
use tonic::{Request, Response, Status};

#[tonic::async_trait]
impl Lock for EtcdApi {
    async fn lock(
        &self,
        request: Request<v3lockpb::LockRequest>,
    ) -> Result<Response<v3lockpb::LockResponse>, Status> {
        let r = request.into_inner();
        let locking = etcd_concurrency::lock(self.keyspace(), &r.name, r.lease);
        let key = timed_use(Resource::Lock, &r.name, "acquire", locking)
            .await
            .map_err(error::to_status)?;
        Ok(Response::new(v3lockpb::LockResponse { header: Some(self.current_header()), key }))
    }

    async fn unlock(
        &self,
        request: Request<v3lockpb::UnlockRequest>,
    ) -> Result<Response<v3lockpb::UnlockResponse>, Status> {
        let key = request.into_inner().key;
        let meta =
            etcd_concurrency::unlock(self.keyspace(), &key).await.map_err(error::to_status)?;
        Ok(Response::new(v3lockpb::UnlockResponse { header: Some(convert::header(meta)) }))
    }
}
