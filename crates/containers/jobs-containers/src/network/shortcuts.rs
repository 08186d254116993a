//! Gives balancers connections to the container whose bytes do not pass this process.

use super::redirect;
use rustix::net::{
    AddressFamily, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketAddrUnix,
    SocketFlags, SocketType, sendmsg_addr, socket_with,
};
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::os::fd::AsFd;
use std::sync::{Mutex, PoisonError};
use synod_jobs_network::{PASS_PORT, Subnet, Uplink};
use synod_jobs_relay::Shortcut;
use synod_jobs_router::{Attachment, Conntrack, Namespace};
use tokio::net::TcpStream;

/// The room for a control message with one socket.
const SPACE_BYTES: usize = rustix::cmsg_space!(ScmRights(1));

/// Returns the shortcut for a balancer that has connected `from` an address `to` one of the relay's.
pub(super) fn choose(from: IpAddr, to: IpAddr, attachment: &Attachment) -> Option<Shortcut> {
    match from {
        _ if from.is_loopback() || from == to => Some(Shortcut::Handover),
        IpAddr::V4(from) if to == attachment.gateway() => {
            let is_router = Subnet::of(from).gateway() == from;
            let local = Uplink::has_address(from).then_some(Shortcut::Handover);
            local.or(is_router.then_some(Shortcut::Pass))
        }
        // Nothing but the relay's TLS would encrypt this path.
        _ => None,
    }
}

/// Connects to a port of the container, with a socket that can reach nothing else.
pub(super) async fn connect_confined(
    container: &Namespace,
    to: SocketAddrV4,
) -> io::Result<TcpStream> {
    let socket = container.enter(tokio::net::TcpSocket::new_v4)?;
    redirect::confine(&socket, to.port())?;
    socket.connect(to.into()).await
}

/// Sends a socket to a balancer on this machine.
pub(super) fn hand_over(socket: TcpStream, mailbox: &[u8], token: &[u8]) -> io::Result<()> {
    // This thread's poller would otherwise wake for the socket for as long as the balancer has it.
    let socket = socket.into_std()?;

    let sockets = [socket.as_fd()];
    let mut space = [MaybeUninit::uninit(); SPACE_BYTES];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&sockets));

    let sender = socket_with(AddressFamily::UNIX, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
    let to = SocketAddrUnix::new_abstract_name(mailbox)?;
    sendmsg_addr(&sender, &to, &[IoSlice::new(token)], &mut control, SendFlags::DONTWAIT)?;
    Ok(())
}

/// Makes the router admit single connections of other machines' balancers.
pub(super) struct Passes {
    conntrack: Mutex<Conntrack>,
    gateway: Ipv4Addr,
}

impl Passes {
    pub fn open(router: &Namespace, attachment: &Attachment) -> io::Result<Passes> {
        let conntrack = Mutex::new(Conntrack::open(router)?);
        Ok(Passes { conntrack, gateway: attachment.gateway() })
    }

    /// Leads the next connection `from` a balancer's socket `to` a port of the container.
    pub fn grant(&self, from: SocketAddrV4, to: SocketAddrV4) -> io::Result<()> {
        let conntrack = self.conntrack.lock().unwrap_or_else(PoisonError::into_inner);
        conntrack.admit(from, SocketAddrV4::new(self.gateway, PASS_PORT), to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs_network::Range;

    #[test]
    fn only_a_local_balancer_or_one_behind_wireguard_gets_a_shortcut() {
        let attachment = Attachment {
            dir: "/".into(),
            range: Range::avoiding(&[]),
            address: [10, 72, 0, 3].into(),
            has_ipv6: false,
            mtu: None,
        };

        for (from, to, expected) in [
            ("127.0.0.1", "127.0.0.2", Some(Shortcut::Handover)),
            ("192.0.2.1", "192.0.2.1", Some(Shortcut::Handover)),
            ("169.254.213.0", "10.72.0.1", Some(Shortcut::Handover)),
            ("10.72.2.1", "10.72.0.1", Some(Shortcut::Pass)),
            ("192.0.2.2", "192.0.2.1", None),
            ("10.72.2.1", "192.0.2.1", None),
            // A container that calls its machine.
            ("169.254.213.1", "192.0.2.1", None),
        ] {
            let chosen = choose(from.parse().unwrap(), to.parse().unwrap(), &attachment);
            assert_eq!(chosen, expected, "{from} to {to}");
        }
    }
}
