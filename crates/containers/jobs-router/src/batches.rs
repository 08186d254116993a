//! Moves the tunnel's packets in runs of up to 64 KiB, with the kernel's segmentation offloads. A system
//! call, and a pass through the network stack, cost much more than encrypting one packet.
//!
//! Like the network, this drops what cannot be delivered.

use nix::errno::Errno;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
    sockopt,
};
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::slice::Chunks;
use tun_rs::{GROTable, IDEAL_BATCH_SIZE, SyncDevice, VIRTIO_NET_HDR_LEN};

pub(crate) const PACKET_MAX: usize = 2_048;
/// The largest run that the kernel hands over.
const RUN_BYTES_MAX: usize = 1 << 16;
/// The limits of one write to a UDP socket.
const DATAGRAMS_MAX: usize = 64;
const PAYLOAD_BYTES_MAX: usize = 65_507;

/// Reads runs from the interface, and splits them into packets.
pub(crate) struct PacketReader {
    run: Vec<u8>,
    packets: Vec<Vec<u8>>,
    sizes: Vec<usize>,
}

impl PacketReader {
    pub fn new() -> PacketReader {
        PacketReader {
            run: vec![0; VIRTIO_NET_HDR_LEN + RUN_BYTES_MAX],
            packets: vec![vec![0; PACKET_MAX]; IDEAL_BATCH_SIZE],
            sizes: vec![0; IDEAL_BATCH_SIZE],
        }
    }

    pub fn read(&mut self, device: &SyncDevice) -> io::Result<impl Iterator<Item = &[u8]>> {
        let count = match device.recv_multiple(&mut self.run, &mut self.packets, &mut self.sizes, 0)
        {
            Ok(count) => count,
            Err(e) if e.raw_os_error().is_some() => return Err(e),
            // A container has sent a run that cannot be split, which must not stop the others' calls.
            Err(_) => 0,
        };
        Ok(self.packets.iter().zip(&self.sizes[..count]).map(|(packet, size)| &packet[..*size]))
    }
}

/// Joins the packets of a connection again, and writes them to the interface.
pub(crate) struct PacketWriter {
    /// Each has room for a whole run, because any of them may begin one.
    packets: Vec<Vec<u8>>,
    count: usize,
    flows: GROTable,
}

impl PacketWriter {
    pub fn new() -> PacketWriter {
        PacketWriter { packets: Vec::new(), count: 0, flows: GROTable::new() }
    }

    pub fn push(&mut self, packet: &[u8]) {
        if self.count == self.packets.len() {
            self.packets.push(Vec::with_capacity(2 * VIRTIO_NET_HDR_LEN + RUN_BYTES_MAX - 1));
        }

        let buffer = &mut self.packets[self.count];
        buffer.clear();
        buffer.resize(VIRTIO_NET_HDR_LEN, 0);
        buffer.extend_from_slice(packet);
        self.count += 1;
    }

    pub fn flush(&mut self, device: &SyncDevice) {
        let packets = &mut self.packets[..std::mem::take(&mut self.count)];
        let _ = device.send_multiple(&mut self.flows, packets, VIRTIO_NET_HDR_LEN);
    }
}

/// Reads the runs of datagrams that the kernel has joined.
pub(crate) struct DatagramReader {
    run: Vec<u8>,
    control: Vec<u8>,
}

impl DatagramReader {
    pub fn new(socket: &UdpSocket) -> DatagramReader {
        // Without the option, each run has one datagram.
        let _ = setsockopt(socket, sockopt::UdpGroSegment, &true);
        DatagramReader { run: vec![0; RUN_BYTES_MAX], control: nix::cmsg_space!(i32) }
    }

    pub fn read(&mut self, socket: &UdpSocket) -> io::Result<(SocketAddr, Chunks<'_, u8>)> {
        let mut buffers = [IoSliceMut::new(&mut self.run)];
        let control = Some(&mut self.control[..]);
        let message = recvmsg::<SockaddrStorage>(
            socket.as_raw_fd(),
            &mut buffers,
            control,
            MsgFlags::empty(),
        )?;

        let from = message.address.and_then(|address| match address.as_sockaddr_in() {
            Some(v4) => Some(SocketAddr::from(*v4)),
            None => address.as_sockaddr_in6().map(|v6| SocketAddr::from(*v6)),
        });
        let size = message.cmsgs()?.find_map(|control| match control {
            ControlMessageOwned::UdpGroSegments(size) => usize::try_from(size).ok(),
            _ => None,
        });

        let bytes = message.bytes;
        let datagrams = self.run[..bytes].chunks(size.unwrap_or(bytes).max(1));
        Ok((from.ok_or(io::ErrorKind::InvalidData)?, datagrams))
    }
}

/// Collects datagrams for one address, and sends them in one call. All but the last have one size.
#[derive(Default)]
pub(crate) struct DatagramWriter {
    run: Vec<u8>,
    /// The run's address, and the size of its first datagram.
    head: Option<(SocketAddr, usize)>,
}

impl DatagramWriter {
    pub fn push(&mut self, socket: &UdpSocket, datagram: &[u8], to: SocketAddr) {
        let length = self.run.len();
        let continues = self.head.is_some_and(|(address, size)| {
            address == to
                && datagram.len() <= size
                && length.is_multiple_of(size)
                && length / size < DATAGRAMS_MAX
                && length + datagram.len() <= PAYLOAD_BYTES_MAX
        });
        if !continues {
            self.flush(socket);
            self.head = Some((to, datagram.len().max(1)));
        }
        self.run.extend_from_slice(datagram);
    }

    pub fn flush(&mut self, socket: &UdpSocket) {
        let Some((to, size)) = self.head.take() else { return };

        let send_run = || {
            let size = size as u16;
            let control = [ControlMessage::UdpGsoSegments(&size)];
            let to = SockaddrStorage::from(to);
            let run = [IoSlice::new(&self.run)];
            sendmsg(socket.as_raw_fd(), &run, &control, MsgFlags::empty(), Some(&to))
        };

        // The kernel refuses a run whose datagrams it must fragment, or whose interface cannot checksum them.
        if self.run.len() <= size || send_run().is_err_and(|errno| errno != Errno::EAGAIN) {
            for datagram in self.run.chunks(size) {
                let _ = socket.send_to(datagram, to);
            }
        }
        self.run.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn receiver() -> UdpSocket {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        socket
    }

    #[test]
    fn datagrams_keep_their_bounds_order_and_address() {
        let sender = receiver();
        let sockets = [receiver(), receiver()];
        let mut readers = sockets.each_ref().map(DatagramReader::new);
        let mut writer = DatagramWriter::default();

        let shapes: [&[usize]; 4] =
            [&[148], &[100, 100, 32, 32, 100, 101], &[1_452; 46], &[40; 70]];
        for sizes in shapes {
            let datagrams = Vec::from_iter((0..).zip(sizes).map(|(byte, size)| vec![byte; *size]));
            for socket in &sockets {
                let to = socket.local_addr().unwrap();
                datagrams.iter().for_each(|datagram| writer.push(&sender, datagram, to));
            }
            writer.flush(&sender);

            for (socket, reader) in sockets.iter().zip(&mut readers) {
                let mut received = Vec::new();
                while received.len() < datagrams.len() {
                    let (from, run) = reader.read(socket).unwrap();
                    assert_eq!(from, sender.local_addr().unwrap());
                    received.extend(run.map(<[u8]>::to_vec));
                }
                assert_eq!(received, datagrams);
            }
        }
    }
}
