"""The client's exceptions. Each message says what to do."""

from __future__ import annotations

# gRPC's status codes.
CANCELLED = 1
UNKNOWN = 2
DEADLINE_EXCEEDED = 4
NOT_FOUND = 5
ALREADY_EXISTS = 6
PERMISSION_DENIED = 7
ABORTED = 10
UNIMPLEMENTED = 12
UNAVAILABLE = 14
UNAUTHENTICATED = 16


class Error(Exception):
    """The base of all errors of this package."""


class Unavailable(Error):
    """No node answered in time."""


class Uncertain(Unavailable):
    """A node got the write and did not answer. The write may have happened."""


class Busy(Error):
    """The lock, leadership or resources did not become available within the timeout."""


class Lost(Error):
    """The lock, the leadership, the lease or the session is gone. Nothing was written."""


class Refused(Error):
    """The cluster refused the call."""

    def __init__(self, text: str, code: int = UNKNOWN) -> None:
        super().__init__(text)
        #: gRPC's status code.
        self.code = code
        self._kind = ""


class Denied(Refused):
    """The user is unknown, or lacks a permission."""


class Conflict(Refused):
    """Another client has created or changed it. Nothing was written."""


class Compacted(Refused):
    """The revision is older than the history that the cluster keeps."""


class NotDone(Unavailable):
    """A node rejected the call without applying it, so even a write can be retried elsewhere."""


class LoginExpired(Denied):
    """The token is no longer valid. Nothing was done."""


#: The kinds of Synod's own errors, with their exception and advice.
_BY_KIND: dict[str, tuple[type[Error], str]] = {
    "stale_sequencer": (Lost, "stop the work that relies on the lock, and acquire it again"),
    "session_over": (Lost, "stop the work that relies on it, and open a new session"),
    "file_changed": (Conflict, "read the file again"),
    "no_parent": (Refused, "pass parents=True"),
}

#: Server messages, with their exception and advice. Many share a status code, so match on the text.
_BY_PHRASE: tuple[tuple[str, type[Error], str], ...] = (
    ("etcdserver: no leader", NotDone, "start a majority of the nodes"),
    ("rpc not supported for learner", NotDone, "use a voting member"),
    ("is starting on this node", NotDone, ""),
    ("etcdserver: too many requests", NotDone, "send fewer at a time"),
    ("requested lease not found", Lost, "it has expired or was revoked, so create a new one"),
    ("invalid auth token", LoginExpired, "log in again"),
    ("revision of auth store is old", LoginExpired, "log in again"),
    ("user name is empty", LoginExpired, "pass user= and password= to Client, or cert= and key="),
    ("authentication failed", Denied, "check the user and the password"),
    ("revision has been compacted", Compacted, "read the current keys, and resume from there"),
    ("database space exceeded", Refused, "delete keys and compact, or raise the quota"),
    ("request is too large", Refused, "store large values as objects"),
)

_BY_CODE: dict[int, tuple[type[Error], str]] = {
    CANCELLED: (Unavailable, ""),
    UNAVAILABLE: (Unavailable, ""),
    ABORTED: (Busy, "try again later, or pass a longer timeout"),
    DEADLINE_EXCEEDED: (Busy, "try again later, or pass a longer timeout"),
    ALREADY_EXISTS: (Conflict, ""),
    PERMISSION_DENIED: (Denied, "ask an administrator for a role that allows it"),
    UNAUTHENTICATED: (Denied, "pass user= and password= to Client, or cert= and key="),
}

#: Server messages quote user-supplied names and paths, which must not affect the match.
_QUOTE = '"'


def of_status(code: int, message: str, sent_kind: str = "") -> Error:
    """Returns the exception for a node's error response."""
    text = message.removeprefix("synod: ")
    own = text.split(_QUOTE, 1)[0] + text.rsplit(_QUOTE, 1)[-1]
    known = ((kind, advice) for words, kind, advice in _BY_PHRASE if words in own)
    name = sent_kind or ""
    kind, advice = _BY_KIND.get(name) or next(known, _BY_CODE.get(code, (Refused, "")))
    if own.startswith("context "):
        # etcd timed out waiting for its own log, whichever code it reports.
        kind, advice = Unavailable, ""
    text = f"{text}: {advice}" if advice else text
    if not issubclass(kind, Refused):
        return kind(text)

    refused = kind(text, code)
    refused._kind = name
    return refused
