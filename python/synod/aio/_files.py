"""Small files."""

from __future__ import annotations

from typing import Optional

from .. import _errors, api
from .._errors import Conflict, Refused
from .._txn import Holder, sequencer_of
from .._wire import Data, lease_id, raw, text
from ._stream import Feed, Stream
from ._transport import Transport

#: Names per response.
PAGE = 1_000
#: Seconds that a server lets a write wait for other clients' caches.
CACHES_WITHIN = 15.0


def _path(path: str) -> str:
    return text(path, "a path").strip("/")


class Files:
    """The cluster's tree of small files. Slashes at the ends of a path are ignored."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    async def get(self, path: str) -> Optional[bytes]:
        """Returns a file's contents, or None if the file does not exist."""
        entry = await self.entry(path)
        return None if entry is None else entry.contents

    async def entry(self, path: str) -> Optional[api.FileNode]:
        """Returns a file with its contents and generation, or None if it does not exist."""
        return (await self._transport.read(api.FileGetRequest(_path(path)))).node

    async def set(
        self,
        path: str,
        contents: Data,
        *,
        generation: int = 0,
        new: bool = False,
        parents: bool = False,
        session: int = 0,
        holder: Optional[Holder] = None,
    ) -> int:
        """Writes a file, and returns its new generation.

        `Conflict` is raised if the file's generation is not `generation`, or if the file exists and
        `new` is set. `parents` creates missing parents. With the `id` of a `session`, the file is
        deleted when that session ends.
        """
        request = api.FileSetRequest(
            _path(path),
            raw(contents),
            new,
            generation,
            lease_id(session),
            sequencer_of(holder),
            parents,
        )
        try:
            return (await self._transport.write(request, waits=CACHES_WITHIN)).generation
        except Refused as refused:
            if generation and refused._kind == "no_file":
                raise Conflict(f"{refused}: another client deleted it", refused.code) from None
            raise

    async def delete(
        self, path: str, *, generation: int = 0, holder: Optional[Holder] = None
    ) -> bool:
        """Deletes a file that has no children. Returns whether it existed."""
        request = api.FileDeleteRequest(_path(path), generation, sequencer_of(holder))
        try:
            await self._transport.write(request, waits=CACHES_WITHIN)
        except Refused as refused:
            if refused.code != _errors.NOT_FOUND:
                raise
            return False
        return True

    async def children(self, path: str = "") -> list[str]:
        """Returns the names of a file's children, sorted."""
        request, names = api.FileListRequest(_path(path), limit=PAGE), []
        while True:
            page = await self._transport.read(request)
            names += [child.name for child in page.children]
            if not page.more or not page.children:
                return names
            request.after = names[-1]

    def watch(self, path: str) -> Stream[api.FileEvent]:
        """Streams the events of a file, its children, and the lock with the same name.

        A `BEGUN` event is sent first and after each reconnection. Read the file again when you get
        one.
        """

        async def produce(feed: Feed[api.FileEvent]) -> None:
            await self._transport.follow(lambda: api.FileEventsRequest(_path(path)), feed.put)

        return Stream(produce)
