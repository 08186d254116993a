from .. import keys
from ..support import OnOneNode


class OnSynod(OnOneNode, keys.Keys):
    def setUp(self) -> None:
        self.endpoints = self.cluster.endpoints
