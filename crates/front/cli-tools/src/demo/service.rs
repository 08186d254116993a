//! One instance of a demo service. It knows nothing of the diagnosis, and exports no metrics.

use super::{FAULT_KEY, Fault, Service, fault_value, name};
use crate::CliResult;
use bytes::Bytes;
use http_body_util::{Empty, Full};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use synod_client::Client;
use tokio::net::TcpListener;
use tokio::sync::watch;

pub(super) const HEALTH_PATH: &str = "/up";
const WORK_TIME: Duration = Duration::from_millis(10);
const SLOW_WORK_TIME: Duration = Duration::from_millis(410);
const RETRY_DELAY: Duration = Duration::from_millis(500);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

struct Instance {
    service: Service,
    proxy: String,
    /// The current value of [`FAULT_KEY`].
    fault: watch::Receiver<Bytes>,
    requests: AtomicU64,
}

/// Serves requests on the port in `$PORT`.
pub(super) async fn serve(service: Service, proxy: String, client: Client) -> CliResult {
    let port = std::env::var("PORT").map_err(|_| "PORT is not set; run `synod demo`")?;
    let listener = TcpListener::bind(format!("127.0.0.1:{port}")).await;
    let listener = listener.map_err(|e| format!("cannot listen on port {port}: {e}"))?;
    let (changes, fault) = watch::channel(Bytes::new());
    synod_task::spawn(async move {
        let mut follower = client.follow(FAULT_KEY);
        loop {
            match follower.next().await {
                Ok(value) => drop(changes.send_replace(value)),
                // The user may have killed a node. The follower resumes on another one.
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    });
    let instance = Arc::new(Instance { service, proxy, fault, requests: AtomicU64::new(0) });
    loop {
        let (stream, _) = listener.accept().await.map_err(|e| format!("cannot accept: {e}"))?;
        let instance = instance.clone();
        let handler = service_fn(move |request: Request<_>| {
            let instance = instance.clone();
            let is_check = request.uri().path() == HEALTH_PATH;
            async move {
                let status = if is_check { StatusCode::OK } else { instance.handle().await };
                let mut response = Response::new(Full::new(Bytes::from(format!("{status}\n"))));
                *response.status_mut() = status;
                Ok::<_, Infallible>(response)
            }
        });
        let http = hyper::server::conn::http1::Builder::new();
        synod_task::spawn(http.serve_connection(TokioIo::new(stream), handler));
    }
}

impl Instance {
    fn has_fault(&self, fault: Fault) -> bool {
        *self.fault.borrow() == fault_value(self.service, fault)
    }

    async fn handle(&self) -> StatusCode {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(if self.has_fault(Fault::Slow) { SLOW_WORK_TIME } else { WORK_TIME })
            .await;
        if self.has_fault(Fault::Errors) && number.is_multiple_of(3) {
            eprintln!("request {number} failed: the connection pool is exhausted");
            return StatusCode::INTERNAL_SERVER_ERROR;
        }
        for callee in self.service.callees() {
            if get(&self.proxy, &name(*callee), "/").await != Some(StatusCode::OK) {
                eprintln!("request {number} failed: the call to {} failed", name(*callee));
                return StatusCode::INTERNAL_SERVER_ERROR;
            }
        }
        StatusCode::OK
    }
}

/// Requests the shop as a visitor. The access log keeps requests that name a service in their path.
pub(super) async fn visit(proxy: &str) -> Option<StatusCode> {
    get(proxy, proxy, &format!("/{}/", name(Service::Shop))).await
}

/// Sends a request to the load balancer, and returns the status if a response arrives in time.
async fn get(proxy: &str, host: &str, path: &str) -> Option<StatusCode> {
    let request = Request::get(path).header("host", host).body(Empty::<Bytes>::new()).ok()?;
    let access = synod_client::Access::default();
    let response = tokio::time::timeout(CALL_TIMEOUT, access.send(proxy, request)).await;
    Some(response.ok()?.ok()?.status())
}
