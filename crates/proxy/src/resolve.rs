//! The DNS server's UDP and TCP listeners.

use crate::directory::Directory;
use crate::listen::{accept, bind};
use crate::names::{Came, Way, answer};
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
const QUESTION_MAX: usize = 4 << 10;
/// Maximum concurrent TCP connections.
const CONNECTIONS_MAX: usize = 256;
/// Idle timeout for TCP connections.
const SILENT_FOR: Duration = Duration::from_secs(10);
/// Delay after a failed UDP receive.
const AGAIN_AFTER: Duration = Duration::from_millis(10);

/// A DNS server. Dropping it stops the listeners.
pub struct Names {
    address: SocketAddr,
    tasks: [JoinHandle<()>; 2],
}

impl Names {
    /// Listens on `HOST:PORT` over UDP and TCP.
    pub async fn start(address: &str, directory: Arc<Directory>) -> io::Result<Names> {
        let (listener, address) = bind(address).await?;
        let socket = UdpSocket::bind(address).await?;
        let turns = Arc::new(AtomicU64::new(0));
        let (services, own) = (directory.clone(), turns.clone());
        let packets = tokio::spawn(async move {
            let mut asked = [0; QUESTION_MAX];
            loop {
                // Errors here stem from an earlier response to a client that is gone.
                let Ok((count, from)) = socket.recv_from(&mut asked).await else {
                    tokio::time::sleep(AGAIN_AFTER).await;
                    continue;
                };
                let came =
                    Came { way: Way::Packet, to: address.ip(), turn: own.fetch_add(1, Relaxed) };
                if let Some(told) = answer(&services, &asked[..count], came) {
                    services.front.names.inc();
                    let _ = socket.send_to(&told, from).await;
                }
            }
        });
        let connections = tokio::spawn(async move {
            let free = Arc::new(Semaphore::new(CONNECTIONS_MAX));
            while let Some((stream, _, permit)) = accept(&listener, &free).await {
                let (directory, turns) = (directory.clone(), turns.clone());
                tokio::spawn(async move {
                    // Ignore early disconnects.
                    let _ = serve(stream, &directory, &turns).await;
                    drop(permit);
                });
            }
        });
        Ok(Names { address, tasks: [packets, connections] })
    }

    /// Returns the bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

async fn serve(mut stream: TcpStream, directory: &Directory, turns: &AtomicU64) -> io::Result<()> {
    let to = stream.local_addr()?.ip();
    loop {
        let question = async {
            let length = stream.read_u16().await?;
            let mut asked = vec![0; usize::from(length).min(QUESTION_MAX)];
            stream.read_exact(&mut asked).await?;
            Ok::<_, io::Error>(asked)
        };
        let asked = tokio::time::timeout(SILENT_FOR, question).await??;
        let came = Came { way: Way::Stream, to, turn: turns.fetch_add(1, Relaxed) };
        let Some(told) = answer(directory, &asked, came) else { return Ok(()) };
        directory.front.names.inc();
        let length = u16::try_from(told.len()).map_err(io::Error::other)?;
        let message = [&length.to_be_bytes()[..], &told].concat();
        tokio::time::timeout(SILENT_FOR, stream.write_all(&message)).await??;
    }
}

impl Drop for Names {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}
