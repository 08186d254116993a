//! Client behaviour when the server responds late.

use crate::common;

use common::{block_on, free_ports};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::lock_server::{Lock, LockServer};
use synod_api_proto::synod::v1::session_server::{Session, SessionServer};
use synod_client::{Client, SessionOptions};
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};

const TTL: Duration = Duration::from_secs(1);

/// A mock server that grants a lock after the session's deadline, and withholds renewals until they
/// are enabled.
#[derive(Clone, Default)]
struct Late {
    renews: Arc<AtomicBool>,
}

fn unimplemented<T>() -> Result<Response<T>, Status> {
    Err(Status::unimplemented("not asked for here"))
}

#[tonic::async_trait]
impl Session for Late {
    async fn open(
        &self,
        _: Request<v1::SessionOpenRequest>,
    ) -> Result<Response<v1::SessionOpenResponse>, Status> {
        let ttl_s = TTL.as_secs() as i64;
        Ok(Response::new(v1::SessionOpenResponse { header: None, session: 1, ttl_s }))
    }

    type KeepAliveStream =
        Pin<Box<dyn Stream<Item = Result<v1::SessionKeepAliveResponse, Status>> + Send>>;

    async fn keep_alive(
        &self,
        requests: Request<Streaming<v1::SessionKeepAliveRequest>>,
    ) -> Result<Response<Self::KeepAliveStream>, Status> {
        let renews = self.renews.clone();
        let answers = requests.into_inner().then(move |request| {
            let renews = renews.clone();
            async move {
                while !renews.load(Ordering::Relaxed) {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                let ttl_s = TTL.as_secs() as i64;
                Ok(v1::SessionKeepAliveResponse { header: None, session: request?.session, ttl_s })
            }
        });
        Ok(Response::new(Box::pin(answers)))
    }

    async fn close(
        &self,
        _: Request<v1::SessionCloseRequest>,
    ) -> Result<Response<v1::SessionCloseResponse>, Status> {
        unimplemented()
    }

    async fn list(
        &self,
        _: Request<v1::SessionListRequest>,
    ) -> Result<Response<v1::SessionListResponse>, Status> {
        unimplemented()
    }
}

#[tonic::async_trait]
impl Lock for Late {
    async fn acquire(
        &self,
        _: Request<v1::LockAcquireRequest>,
    ) -> Result<Response<v1::LockAcquireResponse>, Status> {
        tokio::time::sleep(2 * TTL).await;
        let sequencer = "5:exclusive:1:l".into();
        Ok(Response::new(v1::LockAcquireResponse { sequencer, token: 5, ..Default::default() }))
    }

    async fn release(
        &self,
        _: Request<v1::LockReleaseRequest>,
    ) -> Result<Response<v1::LockReleaseResponse>, Status> {
        unimplemented()
    }

    async fn check(
        &self,
        _: Request<v1::LockCheckRequest>,
    ) -> Result<Response<v1::LockCheckResponse>, Status> {
        unimplemented()
    }

    async fn describe(
        &self,
        _: Request<v1::LockDescribeRequest>,
    ) -> Result<Response<v1::LockDescribeResponse>, Status> {
        unimplemented()
    }
}

/// When the grant arrives, the client does not know whether its session is alive until the next
/// renewal.
#[test]
fn late_lock_grant_waits_for_session_renewal() {
    block_on(async {
        let address = SocketAddr::from(([127, 0, 0, 1], free_ports(1)[0]));
        let service = Late::default();
        let server = tonic::transport::Server::builder()
            .add_service(SessionServer::new(service.clone()))
            .add_service(LockServer::new(service.clone()));
        tokio::spawn(server.serve(address));
        let client = Client::connect([address.to_string()]).await.unwrap();
        let session = loop {
            // Retry until the server is listening.
            match client.open_session(SessionOptions::default()).await {
                Ok(session) => break session,
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        };
        let mut taking = pin!(session.lock("l"));
        assert!(tokio::time::timeout(5 * TTL, &mut taking).await.is_err(), "it is not safe");
        service.renews.store(true, Ordering::Relaxed);
        assert_eq!(taking.await.expect("still running").token(), 5);
    });
}
