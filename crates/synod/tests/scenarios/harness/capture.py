"""Records what the machines on the script's bridge send."""

import socket
import struct
import threading
from collections import defaultdict

ETH_P_ALL, SO_RCVBUFFORCE, SOL_PACKET, PACKET_STATISTICS = 3, 33, 263, 6
IPV4, TCP, SYN, ACK = 0x0800, 6, 0x02, 0x10
TLS_HANDSHAKE = b"\x16\x03"

Address = tuple[str, int]


class Capture:
    """Records each frame as it leaves a machine, from now until `stop`."""

    def __init__(self) -> None:
        self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL))
        self.socket.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 256 << 20)
        self.socket.settimeout(0.2)
        self.frames: list[bytes] = []
        #: The payload of each direction of each TCP connection, by source and destination.
        self.streams: dict[tuple[Address, Address], bytearray] = defaultdict(bytearray)
        #: The connections whose start was recorded, as client and server.
        self.opened: set[tuple[Address, Address]] = set()
        self.is_stopping = False
        self.thread = threading.Thread(target=self.record, daemon=True)
        self.thread.start()

    def record(self) -> None:
        while True:
            try:
                frame, (device, _, kind, *_) = self.socket.recvfrom(1 << 18)
            except (TimeoutError, BlockingIOError):
                if self.is_stopping:
                    return
                continue
            if device not in ("lo", "lan") and kind != socket.PACKET_OUTGOING:
                self.frames.append(frame)

    def stop(self) -> None:
        """Reads the frames that are still queued, and sorts all of them into connections."""
        self.is_stopping = True
        self.socket.setblocking(False)
        self.thread.join()
        _, dropped = struct.unpack("II", self.socket.getsockopt(SOL_PACKET, PACKET_STATISTICS, 8))
        assert not dropped, f"the capture has lost {dropped} frames"
        self.socket.close()
        for frame in self.frames:
            if int.from_bytes(frame[12:14], "big") != IPV4 or frame[23] != TCP:
                continue
            segment = frame[14 + 4 * (frame[14] & 15) :]
            hosts = map(socket.inet_ntoa, (frame[26:30], frame[30:34]))
            source, destination = zip(hosts, struct.unpack("!HH", segment[:4]))
            if segment[13] & (SYN | ACK) == SYN:
                self.opened.add((source, destination))
            self.streams[source, destination] += segment[4 * (segment[12] >> 4) :]

    def has(self, text: str) -> bool:
        return any(text.encode() in data for data in [*self.frames, *map(bytes, self.streams.values())])

    def servers(self, is_tls: bool) -> set[tuple[str, Address]]:
        """Returns the clients' hosts and the servers of the connections that begin with TLS, or do not."""
        used = [pair for pair in self.opened if self.streams[pair] or self.streams[pair[::-1]]]
        found = (pair for pair in used if self.streams[pair].startswith(TLS_HANDSHAKE) == is_tls)
        return {(client[0], server) for client, server in found}
