"""Hosts with an address that never answers."""

from __future__ import annotations

import socket
import time
from unittest import mock

import synod

from ..support import OnOneNode


class SilentAddress(OnOneNode):
    def setUp(self) -> None:
        self.port = int(self.cluster.endpoints[0].partition(":")[2])
        # Linux drops the packets of further connections once the listener's queue is full.
        self.keep(socket.create_server(("127.0.0.2", self.port), backlog=0))
        self.keep(socket.create_connection(("127.0.0.2", self.port)))
        with self.assertRaises(socket.timeout):
            self.keep(socket.create_connection(("127.0.0.2", self.port), timeout=0.2))

    def test_the_next_address_of_a_name_is_tried(self) -> None:
        found = [
            (socket.AF_INET, socket.SOCK_STREAM, 0, "", (ip, self.port))
            for ip in ("127.0.0.2", "127.0.0.1")
        ]
        client = synod.Client(f"localhost:{self.port}", discover=False)
        with mock.patch("socket.getaddrinfo", return_value=found) as look_up:
            client.put("second address", "1")
        look_up.assert_called()
        self.assertEqual(self.client.get("second address"), b"1")

    def test_a_silent_node_is_tried_until_the_timeout(self) -> None:
        self.keep(mock.patch("synod.aio._http.CONNECT_WITHIN", 0.05))
        started = time.monotonic()
        with self.assertRaisesRegex(synod.Unavailable, "no endpoint answers"):
            synod.Client(f"127.0.0.2:{self.port}", timeout=1).put("a", "b")
        self.assertGreater(time.monotonic() - started, 0.9)
