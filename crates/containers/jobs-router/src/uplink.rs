//! Links a router to the machine, and unlinks a dead one.
//!
//! A killed keeper's TCP sockets hold the router's namespace until they have closed, which takes minutes
//! if nobody answers. Its uplink stays as long, and so do the machine's routes through it. They would
//! take precedence over those of the next router, and lead the balancer to a tunnel that nobody runs.

use crate::Namespace;
use crate::links::Links;
use ring::rand::{SecureRandom, SystemRandom};
use rustix::io::Errno;
use std::io::{self, ErrorKind};
use std::net::UdpSocket;
use std::time::Duration;
use synod_jobs_network::{UPLINK, Uplink};

/// The first byte of a locally administered hardware address.
const LOCAL_UNICAST: u8 = 2;
/// The time that a datagram gets to cross the uplink.
const CROSSING_TIMEOUT: Duration = Duration::from_millis(100);

/// Links a router to the machine, with the first free name. Also returns the link's hardware address,
/// which is random, so that it identifies the link.
pub(crate) fn add_uplink(machine: &Links, router: &Namespace) -> io::Result<(Uplink, [u8; 6])> {
    let mut mac = [LOCAL_UNICAST; 6];
    let failed = |_| io::Error::other("the system random number generator failed");
    SystemRandom::new().fill(&mut mac[1..]).map_err(failed)?;
    for uplink in (0..Uplink::COUNT).map(Uplink) {
        match machine.add_veth(&uplink.name(), mac, UPLINK, router) {
            Err(e) if e.kind() == ErrorKind::AlreadyExists => {}
            added => return added.map(|()| (uplink, mac)),
        }
    }
    Err(io::Error::other(format!("a machine can have at most {} nodes", Uplink::COUNT)))
}

/// Removes a dead router's uplink with its routes, unless it is gone, or another node has its name now.
pub(crate) fn remove_uplink(machine: &Links, uplink: Uplink, mac: [u8; 6]) -> io::Result<()> {
    let name = uplink.name();
    // The name can pass to another node at any moment, but the index cannot.
    let removed = machine.index(&name).and_then(|index| {
        if machine.hardware_address(&name)? == mac {
            machine.delete_at(index)?;
            tracing::info!("removed the interface of this node's previous router");
        }
        Ok(())
    });
    match removed {
        Err(e) if Errno::from_io_error(&e) == Some(Errno::NODEV) => Ok(()),
        other => other,
    }
}

/// Returns whether the machine's firewall blocks its answers to the router, as a rule that keeps programs
/// from the metadata service may. Fails if the router's question does not arrive.
pub(crate) fn blocks_answers(uplink: Uplink, router: &Namespace) -> io::Result<bool> {
    let [near, far] = uplink.ipv4();
    let server = UdpSocket::bind((near, 0))?;
    server.set_read_timeout(Some(CROSSING_TIMEOUT))?;

    // Many firewalls let only answers out, so the router has to ask first.
    let client = router.enter(|| UdpSocket::bind((far, 0)))?;
    client.send_to(&[0], server.local_addr()?)?;
    server.recv(&mut [0])?;

    match server.send_to(&[0], client.local_addr()?) {
        Err(e) if e.kind() == ErrorKind::PermissionDenied => Ok(true),
        sent => sent.map(|_| false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dead_router_gives_up_its_name_and_a_later_owner_keeps_it() {
        synod_testkit::require_root("create network namespaces");
        let machine = Namespace::create().unwrap().enter(Links::open).unwrap();
        let dead = Namespace::create().unwrap();
        let next = Namespace::create().unwrap();
        let (uplink, mac) = add_uplink(&machine, &dead).unwrap();
        for _ in 0..2 {
            remove_uplink(&machine, uplink, mac).unwrap();
            assert!(machine.index(&uplink.name()).is_err());
        }
        let (reused, next_mac) = add_uplink(&machine, &next).unwrap();
        assert_eq!(reused, uplink);
        remove_uplink(&machine, uplink, mac).unwrap();
        assert_eq!(machine.hardware_address(&uplink.name()).unwrap(), next_mac);
    }
}
