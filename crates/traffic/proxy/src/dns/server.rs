//! The DNS server's UDP and TCP listeners.

use crate::catalog::Catalog;
use crate::dns::responder::{QueryContext, Transport, answer_query};
use crate::listen::{accept, bind};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

/// Maximum query size in bytes.
const QUERY_BYTES_MAX: usize = 4 << 10;
/// Maximum concurrent TCP connections.
const CONNECTIONS_MAX: usize = 256;
/// Idle timeout for TCP connections.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after a failed UDP receive.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// A DNS server. Dropping it stops the listeners.
pub struct DnsServer {
    address: SocketAddr,
    tasks: [JoinHandle<()>; 2],
}

impl DnsServer {
    /// Listens on `HOST:PORT` over UDP and TCP.
    pub async fn start(address: &str, catalog: Arc<Catalog>) -> io::Result<DnsServer> {
        let (listener, address) = bind(address).await?;
        let socket = UdpSocket::bind(address).await?;
        let seeds = Arc::new(AtomicU64::new(0));
        let services = catalog.clone();
        let task_seeds = seeds.clone();
        let packets = synod_task::spawn(async move {
            let mut query = [0; QUERY_BYTES_MAX];
            loop {
                // Errors here stem from an earlier response to a client that is gone.
                let Ok((count, from)) = socket.recv_from(&mut query).await else {
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                };
                let context = QueryContext {
                    transport: Transport::Udp,
                    local_address: address.ip(),
                    seed: task_seeds.fetch_add(1, Relaxed),
                };
                if let Some(response) = answer_query(&services, &query[..count], context) {
                    services.frontend.dns_queries.inc();
                    let _ = socket.send_to(&response, from).await;
                }
            }
        });
        let connections = synod_task::spawn(async move {
            let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
            while let Some((stream, _, permit)) = accept(&listener, &permits).await {
                let catalog = catalog.clone();
                let seeds = seeds.clone();
                synod_task::spawn(async move {
                    // Ignore early disconnects.
                    let _ = serve(stream, &catalog, &seeds).await;
                    drop(permit);
                });
            }
        });
        Ok(DnsServer { address, tasks: [packets, connections] })
    }

    /// Returns the bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

async fn serve(mut stream: TcpStream, catalog: &Catalog, seeds: &AtomicU64) -> io::Result<()> {
    let local_address = stream.local_addr()?.ip();
    loop {
        let read_query = async {
            let length = stream.read_u16().await?;
            let mut query = vec![0; usize::from(length).min(QUERY_BYTES_MAX)];
            stream.read_exact(&mut query).await?;
            Ok::<_, io::Error>(query)
        };
        let query = tokio::time::timeout(IDLE_TIMEOUT, read_query).await??;
        let context = QueryContext {
            transport: Transport::Tcp,
            local_address,
            seed: seeds.fetch_add(1, Relaxed),
        };
        let Some(response) = answer_query(catalog, &query, context) else { return Ok(()) };
        catalog.frontend.dns_queries.inc();
        let length = u16::try_from(response.len()).map_err(io::Error::other)?;
        let message = [&length.to_be_bytes()[..], &response].concat();
        tokio::time::timeout(IDLE_TIMEOUT, stream.write_all(&message)).await??;
    }
}

impl Drop for DnsServer {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}
