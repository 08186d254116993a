//! What a node's router lets pass, and which of its connections must end.

use crate::{Range, Subnet, Uplink};
use core::net::{Ipv4Addr, SocketAddrV4};
use std::collections::{BTreeMap, BTreeSet};

/// The rules of one node's router.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Policy {
    pub range: Range,
    pub subnet: Subnet,
    pub uplink: Uplink,
    pub containers: BTreeMap<Ipv4Addr, LocalContainer>,
    /// The members of each network that a local container is on.
    pub networks: Vec<BTreeSet<Ipv4Addr>>,
    /// The names of those networks, by virtual address.
    pub services: BTreeMap<Ipv4Addr, Service>,
    /// By a local container and an address that it has got for a name: the name's virtual address, if
    /// the name no longer leads to that address.
    pub forwards: BTreeMap<(Ipv4Addr, Ipv4Addr), Ipv4Addr>,
    /// The nodes that have stopped answering.
    pub silent: BTreeSet<Subnet>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LocalContainer {
    /// Whether it may connect only to other containers.
    pub is_internal: bool,
    /// Whether it may reach link-local addresses and the clouds' metadata services.
    pub has_link_local: bool,
    /// Whether it refuses connections from other containers.
    pub is_closed: bool,
}

/// What a virtual address leads to.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Service {
    /// The containers that the kernel can reach.
    pub backends: Vec<Ipv4Addr>,
    /// Whether the caller's keeper carries its TCP connections, because it has other instances too.
    pub is_relayed: bool,
    /// Whether it leads to a primary, so that the connections to the previous one must end. A name that
    /// leads nowhere does not, because one slow check must not end every connection.
    pub is_primary: bool,
}

/// A connection that the router tracks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Flow {
    pub state: FlowState,
    pub client: SocketAddrV4,
    /// The address that the client has called.
    pub destination: SocketAddrV4,
    /// The address to which that was translated.
    pub server: SocketAddrV4,
    /// The client's address as the server sees it.
    pub source: SocketAddrV4,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FlowState {
    Udp,
    /// TCP, before the server's first answer.
    Connecting,
    Established,
    /// One end has sent all its data, and may wait for the other's.
    HalfClosed,
    Closed,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FlowAction {
    /// Reset both ends.
    Reset,
    /// Forget the flow, so that its next packet is routed by the current rules.
    Forget,
}

impl Policy {
    /// Returns the policy of a router without containers.
    pub fn empty(range: Range, subnet: Subnet, uplink: Uplink) -> Policy {
        let (containers, networks, services, forwards, silent) = Default::default();
        Policy { range, subnet, uplink, containers, networks, services, forwards, silent }
    }

    /// Returns whether two addresses share a network.
    fn connects(&self, one: &Ipv4Addr, other: &Ipv4Addr) -> bool {
        self.networks.iter().any(|members| members.contains(one) && members.contains(other))
    }

    /// Returns what to do about a flow that these rules would no longer create.
    pub fn review(&self, flow: &Flow) -> Option<FlowAction> {
        let client = flow.client.ip();
        let server = flow.server.ip();
        let is_silent = |address: &Ipv4Addr| self.silent.contains(&Subnet::of(*address));
        let is_container = |address: &Ipv4Addr| {
            let own = [Subnet::of(*address).gateway(), Subnet::relay_of(*address).0];
            self.range.net().contains(address) && !own.contains(address)
        };
        let is_gone = match (is_container(client), is_container(server)) {
            (true, true) => !self.connects(client, server),
            (true, false) => !self.containers.contains_key(client),
            (false, _) => false,
        };
        let is_cut_off = is_silent(client) || is_silent(server);
        let is_dead = is_gone || is_cut_off;
        let called = flow.destination.ip();
        let name = self.forwards.get(&(*client, *called)).unwrap_or(called);
        let service = self.services.get(name).filter(|_| is_container(server));
        let moved = service.filter(|service| !service.backends.contains(server));
        let is_demoted = moved.is_some_and(|one| one.is_primary);
        // Datagrams would go to the stand-in for ever, although the called instance is back.
        let is_diverted =
            service.is_none() && is_container(client) && is_container(server) && called != server;

        match flow.state {
            FlowState::Established if is_dead || is_demoted => Some(FlowAction::Reset),
            FlowState::HalfClosed if is_cut_off => Some(FlowAction::Reset),
            FlowState::Udp | FlowState::Connecting if is_dead || is_diverted || moved.is_some() => {
                Some(FlowAction::Forget)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEB: Ipv4Addr = Ipv4Addr::new(10, 72, 0, 3);
    const OLD: Ipv4Addr = Ipv4Addr::new(10, 72, 2, 3);
    const NEW: Ipv4Addr = Ipv4Addr::new(10, 72, 4, 3);
    const NAME: Ipv4Addr = Ipv4Addr::new(10, 79, 0, 20);

    fn policy(backends: &[Ipv4Addr], is_primary: bool) -> Policy {
        let service = Service { backends: backends.into(), is_primary, is_relayed: false };
        Policy {
            containers: [(WEB, LocalContainer::default())].into(),
            networks: vec![[WEB, OLD, NEW].into()],
            services: [(NAME, service)].into(),
            ..Policy::empty(Range::avoiding(&[]), Subnet::of(WEB), Uplink(0))
        }
    }

    /// Returns the actions for an established flow from `WEB`, and for one of UDP.
    fn actions(policy: &Policy, destination: Ipv4Addr, server: Ipv4Addr) -> String {
        let [client, destination, server] =
            [WEB, destination, server].map(|address| SocketAddrV4::new(address, 5_432));
        let flow = |state| Flow { state, client, destination, server, source: client };
        format!("{:?}", [FlowState::Established, FlowState::Udp].map(|s| policy.review(&flow(s))))
    }

    #[test]
    fn only_a_demoted_primary_loses_its_connections_when_a_name_moves() {
        assert_eq!(actions(&policy(&[OLD], true), NAME, OLD), "[None, None]");
        assert_eq!(actions(&policy(&[NEW], true), NAME, OLD), "[Some(Reset), Some(Forget)]");
        assert_eq!(actions(&policy(&[NEW], true), OLD, OLD), "[None, None]");
        assert_eq!(actions(&policy(&[NEW], false), NAME, OLD), "[None, Some(Forget)]");
    }

    #[test]
    fn forwarded_address_keeps_its_connections_while_they_drain() {
        let mut policy = policy(&[NEW], false);
        policy.forwards.insert((WEB, OLD), NAME);

        assert_eq!(actions(&policy, OLD, OLD), "[None, Some(Forget)]");
        assert_eq!(actions(&policy, OLD, NEW), "[None, None]");

        policy.forwards.clear();
        assert_eq!(actions(&policy, OLD, NEW), "[None, Some(Forget)]", "the instance is back");
    }

    #[test]
    fn pass_of_a_balancer_outlasts_new_rules() {
        let [client, destination, server] =
            [Subnet::of(OLD).gateway(), Subnet::of(WEB).gateway(), WEB]
                .map(|address| SocketAddrV4::new(address, 80));

        for state in [FlowState::Connecting, FlowState::Established] {
            let flow = Flow { state, client, destination, server, source: client };
            assert_eq!(policy(&[OLD], false).review(&flow), None);
        }
    }

    #[test]
    fn connections_end_with_their_container_or_its_machine() {
        let mut policy = policy(&[OLD], false);
        let ended = "[Some(Reset), Some(Forget)]";
        let outside = Ipv4Addr::new(203, 0, 113, 9);
        let relay = Subnet::relay_of(WEB).0;
        policy.silent.insert(Subnet::of(OLD));
        policy.networks[0].remove(&NEW);
        assert_eq!([OLD, NEW].map(|server| actions(&policy, NAME, server)), [ended, ended]);
        assert_eq!(actions(&policy, outside, outside), "[None, None]");
        assert_eq!(actions(&policy, NAME, relay), "[None, None]");
        policy.containers.clear();
        assert_eq!(actions(&policy, outside, outside), ended);
    }
}
