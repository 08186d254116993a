//! A node's WireGuard key, and the kernel's WireGuard.

use crate::Namespace;
use crate::netlink::Netlink;
use crate::programs::replace_file;
use boringtun::x25519::{PublicKey, StaticSecret};
use netlink_packet_generic::GenlMessage;
use netlink_packet_generic::ctrl::nlas::GenlCtrlAttrs;
use netlink_packet_generic::ctrl::{GenlCtrl, GenlCtrlCmd};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr, WireguardAttribute,
    WireguardCmd, WireguardMessage, WireguardPeer, WireguardPeerAttribute, WireguardPeerFlags,
};
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::Path;
use synod_jobs_network::{MESH_LINK, Subnet};

/// The file with the node's private key, which never leaves the machine.
const KEY_FILE: &str = "key";
/// The peers in one message, whose attributes hold at most 64 KiB.
const PEERS_PER_MESSAGE: usize = 100;

/// Another node. Later releases must be able to read it.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct Peer {
    pub public_key: [u8; 32],
    /// `None` while its host name does not resolve. It can still connect by itself.
    pub endpoint: Option<SocketAddr>,
    pub subnet: Subnet,
}

/// Returns the key in a router's directory, which is created if there is none.
pub(crate) fn private_key(dir: &Path) -> io::Result<StaticSecret> {
    let mut key = [0; 32];
    match std::fs::read(dir.join(KEY_FILE)) {
        Ok(stored) if stored.len() == key.len() => key.copy_from_slice(&stored),
        Err(e) if e.kind() != ErrorKind::NotFound => return Err(e),
        _ => {
            let failed = |_| io::Error::other("the system random number generator failed");
            SystemRandom::new().fill(&mut key).map_err(failed)?;
            replace_file(&dir.join(KEY_FILE), &key)?;
        }
    }
    Ok(key.into())
}

pub(crate) fn public_key(dir: &Path) -> io::Result<[u8; 32]> {
    Ok(PublicKey::from(&private_key(dir)?).to_bytes())
}

/// Changes the router's WireGuard interface.
fn set_device(router: &Namespace, changes: Vec<WireguardAttribute>) -> io::Result<()> {
    let socket = router.enter(|| Netlink::open(Some(rustix::net::netlink::GENERIC)))?;
    let nlas = vec![GenlCtrlAttrs::FamilyName("wireguard".into())];
    let mut lookup = GenlMessage::from_payload(GenlCtrl { cmd: GenlCtrlCmd::GetFamily, nlas });
    lookup.finalize();
    let mut attributes = vec![WireguardAttribute::IfName(MESH_LINK.into())];
    attributes.extend(changes);
    let mut change =
        GenlMessage::from_payload(WireguardMessage { cmd: WireguardCmd::SetDevice, attributes });
    socket.request(lookup, 0, |answer| {
        for attribute in answer.payload.nlas {
            if let GenlCtrlAttrs::FamilyId(id) = attribute {
                change.set_resolved_family_id(id);
            }
        }
    })?;
    change.finalize();
    socket.request(change, 0, drop)
}

/// Sets the key and the port. The port is opened when the interface goes up.
pub(crate) fn listen(router: &Namespace, key: &StaticSecret, port: u16) -> io::Result<()> {
    let key = WireguardAttribute::PrivateKey(key.to_bytes());
    set_device(router, vec![key, WireguardAttribute::ListenPort(port)])
}

/// Changes the peers from `before` to `after`. Those that stay keep their sessions.
pub(crate) fn set_peers(router: &Namespace, before: &[Peer], after: &[Peer]) -> io::Result<()> {
    let peer = |peer: &Peer, flags, rest: Vec<WireguardPeerAttribute>| {
        let key = WireguardPeerAttribute::PublicKey(peer.public_key);
        WireguardPeer([key, WireguardPeerAttribute::Flags(flags)].into_iter().chain(rest).collect())
    };
    let gone = before.iter().filter(|old| after.iter().all(|new| new.public_key != old.public_key));
    let mut changes =
        Vec::from_iter(gone.map(|old| peer(old, WireguardPeerFlags::RemoveMe, vec![])));
    for new in after.iter().filter(|new| !before.contains(new)) {
        let subnet = WireguardAllowedIp(vec![
            WireguardAllowedIpAttr::Family(WireguardAddressFamily::Ipv4),
            WireguardAllowedIpAttr::IpAddr(new.subnet.net().addr().into()),
            WireguardAllowedIpAttr::Cidr(new.subnet.net().prefix_len()),
        ]);
        let mut rest = vec![WireguardPeerAttribute::AllowedIps(vec![subnet])];
        rest.extend(new.endpoint.map(WireguardPeerAttribute::Endpoint));
        changes.push(peer(new, WireguardPeerFlags::ReplaceAllowedIps, rest));
    }
    let set = |part: &[_]| set_device(router, vec![WireguardAttribute::Peers(part.to_vec())]);
    changes.chunks(PEERS_PER_MESSAGE).try_for_each(set)
}
