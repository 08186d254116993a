"""What reading and watching keys gives."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Optional

from . import api


class Entries(list[api.KeyValue]):
    """Keys with their values, in the order of the keys."""

    #: When they were so. A watch from the next revision misses nothing.
    revision = 0


@dataclass(frozen=True)
class Change:
    """A key was written or deleted."""

    key: bytes
    #: None: it was deleted.
    value: Optional[bytes]
    #: All changes of one transaction have the same.
    revision: int
    #: The key with its version and lease.
    entry: api.KeyValue = field(repr=False)
    #: What it was before, if it existed and the watch asks for that.
    previous: Optional[api.KeyValue] = field(repr=False)


def change_of(event: api.Event) -> Change:
    entry = event.kv or api.KeyValue()
    value = entry.value if event.type == api.EventType.PUT else None
    return Change(entry.key, value, entry.mod_revision, entry, event.prev_kv)
