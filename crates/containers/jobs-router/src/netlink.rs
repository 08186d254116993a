//! Blocking requests to the kernel.

use netlink_packet_core::{
    NLM_F_ACK, NLM_F_REQUEST, NetlinkDeserializable, NetlinkHeader, NetlinkMessage, NetlinkPayload,
    NetlinkSerializable,
};
use rustix::buffer::spare_capacity;
use rustix::io::retry_on_intr;
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with,
};
use std::cell::Cell;
use std::io;
use std::os::fd::OwnedFd;

/// The kernel fills at most this much in one part of a dump.
const DATAGRAM_MAX: usize = 32 << 10;
const HEADER_BYTES: usize = 16;

/// A netlink socket in the network namespace in which it was opened.
pub(crate) struct Netlink {
    pub socket: OwnedFd,
    sequence: Cell<u32>,
}

impl Netlink {
    /// `None` is the protocol of links, addresses and routes.
    pub fn open(protocol: Option<Protocol>) -> io::Result<Netlink> {
        let family = AddressFamily::NETLINK;
        let flags = SocketFlags::CLOEXEC;
        let socket = socket_with(family, SocketType::RAW, flags, protocol)?;
        Ok(Netlink { socket, sequence: Cell::new(0) })
    }

    /// Sends a request, and passes each answer to `visit`.
    pub fn request<M: NetlinkSerializable + NetlinkDeserializable>(
        &self,
        message: M,
        flags: u16,
        mut visit: impl FnMut(M),
    ) -> io::Result<()> {
        let sequence = self.sequence.get().wrapping_add(1);
        self.sequence.set(sequence);
        let mut header = NetlinkHeader::default();
        (header.flags, header.sequence_number) = (NLM_F_REQUEST | NLM_F_ACK | flags, sequence);
        let mut request = NetlinkMessage::new(header, NetlinkPayload::InnerMessage(message));
        request.finalize();
        let mut buffer = vec![0; request.buffer_len()];
        request.serialize(&mut buffer);
        retry_on_intr(|| send(&self.socket, &buffer, SendFlags::empty()))?;

        // A recorder asks for each connection, so the buffer is not zeroed.
        buffer = Vec::with_capacity(DATAGRAM_MAX);
        loop {
            buffer.clear();
            retry_on_intr(|| recv(&self.socket, spare_capacity(&mut buffer), RecvFlags::empty()))?;
            let mut rest = &buffer[..];
            while let Some(length) = rest.first_chunk().map(|bytes| u32::from_ne_bytes(*bytes)) {
                let length = (length as usize).max(HEADER_BYTES).next_multiple_of(4);
                let (part, later) = rest.split_at(length.min(rest.len()));
                rest = later;
                let answer = NetlinkMessage::<M>::deserialize(part).map_err(io::Error::other)?;
                match answer.payload {
                    // It belongs to a request that has failed.
                    _ if answer.header.sequence_number != sequence => {}
                    NetlinkPayload::InnerMessage(inner) => visit(inner),
                    NetlinkPayload::Error(e) if e.code.is_some() => return Err(e.to_io()),
                    NetlinkPayload::Error(_) | NetlinkPayload::Done(_) => return Ok(()),
                    _ => {}
                }
            }
        }
    }
}
