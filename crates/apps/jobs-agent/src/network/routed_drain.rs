//! Waits for the connections of TLS and TCP routes before their container is stopped.
//!
//! Their protocols are unknown, and they may last for ever. So only the kernel's record of who has
//! spoken last tells which of them the stop signal would interrupt.

use crate::isolated::IsolatedTask;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};
use synod_jobs_containers::{NetworkSpec, PeerNames};
use synod_jobs_network::Subnet;
use synod_process::sockets::{self, Activity, TcpSocket};

/// The pause after which a connection's transfer counts as finished.
const QUIET_MS: u32 = 1_000;
/// The longest wait while new connections are held for a successor.
const HELD_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns whether a balancer may have opened a connection for a route.
fn is_routed(socket: &TcpSocket, network: &NetworkSpec) -> bool {
    let range = network.membership.as_ref().map(|member| member.attachment.range.net());
    let is_container = match socket.remote.ip() {
        IpAddr::V4(peer) if range.is_some_and(|range| range.contains(&peer)) => {
            Subnet::of(peer).gateway() != peer
        }
        peer => peer.is_loopback(),
    };

    socket.activity != Activity::Listening
        && !is_container
        && network.routed.iter().any(|(_, port)| *port == socket.local.port())
}

/// Returns once no such connection of the container in `bundle` transfers data or awaits a response, or
/// after `timeout`. A client that has waited longer than that expects no response.
pub(crate) async fn drain_routed(bundle: &Path, timeout: Duration, has_successor: bool) {
    let Some(network) =
        IsolatedTask::network_of(bundle).filter(|network| !network.routed.is_empty())
    else {
        return;
    };
    let timeout = if has_successor { timeout.min(HELD_TIMEOUT) } else { timeout };

    let is_busy = |socket: &TcpSocket| {
        let is_awaited = socket.is_asked && u128::from(socket.quiet_ms) < timeout.as_millis();
        is_routed(socket, &network) && (is_awaited || socket.quiet_ms < QUIET_MS)
    };
    let namespace = PeerNames::namespace(bundle);
    let started = Instant::now();

    while started.elapsed() < timeout {
        match sockets::list_in(&namespace) {
            Ok(sockets) if sockets.iter().any(is_busy) => tokio::time::sleep(POLL_INTERVAL).await,
            Ok(_) => return,
            // The container has exited by itself.
            Err(error) if error.kind() == ErrorKind::NotFound => return,
            Err(error) => {
                let file = namespace.display();
                tracing::warn!(%error, %file, "cannot list a container's connections; not draining its TLS and TCP routes");
                return;
            }
        }
    }
}
