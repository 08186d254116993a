//! Reserves loopback ports across all test processes of a machine.

use std::net::TcpListener;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Mutex;

/// The range lies below the kernel's ephemeral ports. An outgoing connection could otherwise take a
/// server's port before the server binds it, even by connecting to itself.
const DEFAULT_RANGE: (u16, u16) = (10_240, 32_239);

/// One abstract socket for each reserved port. The kernel frees the names when the process exits.
static RESERVATIONS: Mutex<Vec<UnixDatagram>> = Mutex::new(Vec::new());

/// Reserves free ports until this process exits, so that no other test takes the port of a server
/// that is restarting. `TEST_PORTS=15000-18999` chooses another range.
pub fn free_ports(count: usize) -> Vec<u16> {
    let (first, last) = std::env::var("TEST_PORTS").map_or(DEFAULT_RANGE, |range| {
        let parse = |(first, last): (&str, &str)| first.parse().ok().zip(last.parse().ok());
        range.split_once('-').and_then(parse).expect("TEST_PORTS must be FIRST-LAST")
    });
    // Processes start at different ports, so clients of an earlier test rarely connect to a new
    // test's servers.
    let size = u32::from(last - first) + 1;
    let offset = std::process::id().wrapping_mul(101) % size;
    let candidates = (0..size).map(|step| first + ((offset + step) % size) as u16);
    let ports: Vec<u16> = candidates.filter(|port| reserve(*port)).take(count).collect();
    assert_eq!(ports.len(), count, "too few free ports from {first} to {last}");
    ports
}

fn reserve(port: u16) -> bool {
    let name = SocketAddr::from_abstract_name(format!("synod-test-port-{port}"));
    let Ok(reservation) = name.and_then(|name| UnixDatagram::bind_addr(&name)) else {
        return false;
    };
    RESERVATIONS.lock().expect("lock poisoned").push(reservation);
    TcpListener::bind(("127.0.0.1", port)).is_ok()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_port_is_handed_out_once() {
        let ports = super::free_ports(50);
        assert!(ports.iter().all(|port| !super::reserve(*port)));
        assert!(super::free_ports(50).iter().all(|port| !ports.contains(port)));
    }
}
