"""The client for asyncio. It has the same classes as `synod`, with `await`, `async with` and
`async for`. Errors and the parts of transactions are those of `synod`.
"""

from ._client import Client
from ._elections import Election, Office
from ._files import Files
from ._holds import Grant, Hold, Lock
from ._jobs import Job, Jobs
from ._leases import Lease, Session
from ._outside import Outside
from ._services import Instance, Service
from ._stream import Stream

__all__ = [
    "Client",
    "Election",
    "Files",
    "Grant",
    "Hold",
    "Instance",
    "Job",
    "Jobs",
    "Lease",
    "Lock",
    "Office",
    "Outside",
    "Service",
    "Session",
    "Stream",
]
