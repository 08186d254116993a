"""The lifetime of a client's connections."""

import os
from unittest import mock

from ..support import OnOneNode, until


class Connections(OnOneNode):
    def test_discarded_clients_close_their_connections(self) -> None:
        self.client.get("key")
        descriptors = len(os.listdir("/dev/fd"))
        with mock.patch("synod.aio._node.IDLE_FOR", 3600.0):
            for _ in range(20):
                self.cluster.client().get("key")
        until("the sockets to close", lambda: len(os.listdir("/dev/fd")) <= descriptors)
