"""Operations that need several calls of etcd's API: paginated ranges, watches and transactions."""

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import Awaitable, Iterable
from typing import Callable, Optional, Union

from .. import _errors, api
from .._errors import Busy, Compacted, Denied, LoginExpired, Refused
from .._keys import Change, Entries, change_of
from .._txn import Condition, Found, Get, Operation, Outcome, compare_of, mod_revision, request_of
from .._wire import Call, Data, R, raw
from ._stream import Feed, Stream
from ._transport import Transport

#: A function that takes the values read, and returns the operations to run. It may be async.
Decide = Callable[[Found], Union[Iterable[Operation], Awaitable[Iterable[Operation]]]]

#: Keys per response.
PAGE = 1_000
#: Each failed attempt of `transact` means that another client's write succeeded.
TRIES_MAX = 1_000


def revision_of(header: Optional[api.ResponseHeader]) -> int:
    return header.revision if header else 0


async def read_range(transport: Transport, request: api.RangeRequest) -> Entries:
    """Reads page by page, all at one revision."""
    found = Entries()
    request = dataclasses.replace(request, limit=PAGE)
    while True:
        page = await transport.read(request)
        found += page.kvs
        found.revision = request.revision = request.revision or revision_of(page.header)
        if not page.more or not page.kvs:
            return found
        request.key = page.kvs[-1].key + b"\0"


def watch(transport: Transport, create: api.WatchCreateRequest) -> Stream[Change]:
    """A watch that resumes after the last revision that it has seen."""
    # Without progress notifications, an idle watch could resume at a compacted revision.
    create = dataclasses.replace(create, progress_notify=True)

    async def produce(feed: Feed[Change]) -> None:
        has_new_token, newest = False, 0

        async def take(answer: api.WatchResponse) -> None:
            nonlocal has_new_token, newest
            if answer.compact_revision:
                raise Compacted(
                    f"the history before revision {answer.compact_revision} was compacted: read "
                    "the current keys, and watch from the revision after theirs"
                )
            if answer.canceled:
                if has_new_token or transport.settings.user is None:
                    raise _refusal(answer.cancel_reason)
                # Some versions of etcd report an expired token as "permission denied".
                has_new_token = True
                raise LoginExpired(answer.cancel_reason)
            has_new_token = False
            if answer.created and revision_of(answer.header) < newest:
                await _must_have_reached(transport, create.key, newest)
            newest = max(newest, revision_of(answer.header))
            if not answer.events and not (answer.created and create.start_revision):
                create.start_revision = max(create.start_revision, revision_of(answer.header) + 1)
            feed.begun.set()
            if changes := [change_of(event) for event in answer.events]:
                # Deliver them together, because a watch cannot resume in the middle of a revision.
                await feed.put(*changes)
                create.start_revision = changes[-1].revision + 1

        await transport.follow(lambda: api.WatchRequest(create), take)

    return Stream(produce)


async def _must_have_reached(transport: Transport, key: bytes, revision: int) -> None:
    """Distinguishes a lagging node from a replaced cluster, where a watch would stay silent."""
    found = await transport.read(api.RangeRequest(key, count_only=True))
    if (current := revision_of(found.header)) < revision:
        raise Compacted(
            f"the cluster went back from revision {revision} to {current}, so its data were "
            "replaced: read the current keys, and watch from the revision after theirs"
        )


def _refusal(reason: str) -> Exception:
    """Returns the reason why a server cancelled a watch, as an error that triggers no new login."""
    code = _errors.PERMISSION_DENIED if "permission denied" in reason else _errors.UNKNOWN
    error = _errors.of_status(code, reason)
    return Denied(str(error), error.code) if isinstance(error, LoginExpired) else error


async def txn(
    transport: Transport,
    when: Iterable[Condition],
    then: Iterable[Operation],
    otherwise: Iterable[Operation],
    sequencer: str,
) -> Outcome:
    compares = [*map(compare_of, when)]
    request = api.TxnRequest(compares, [*map(request_of, then)], [*map(request_of, otherwise)])
    only_reads = not sequencer and all(op.request_range for op in request.success + request.failure)

    async def send(request: Call[R]) -> R:
        return await (
            transport.read(request) if only_reads else transport.write(request, sequencer)
        )

    try:
        done = await send(request)
        succeeded, responses = done.succeeded, done.responses
    except Refused as refused:
        # Try etcd's call first, because every server has it. This refusal has no side effects.
        if refused._kind != "spans_cells":
            raise
        over_cells = await send(api.TransactionRequest(request))
        succeeded, responses = over_cells.succeeded, over_cells.responses
    ranges = (one.response_range for one in responses if one.response_range)
    return Outcome(succeeded, {kv.key: kv for found in ranges for kv in found.kvs})


async def transact(transport: Transport, keys: list[Data], decide: Decide, sequencer: str) -> Found:
    reads = [Get(key) for key in keys]
    outcome = await txn(transport, (), reads, (), "")
    for _ in range(TRIES_MAX):
        entries = {key: outcome.entries.get(raw(key)) for key in keys}
        found = {key: entry.value if entry else None for key, entry in entries.items()}
        decided = decide(dict(found))
        writes = list(await decided if inspect.isawaitable(decided) else decided)
        if not writes:
            return found
        unchanged = (mod_revision(k) == (e.mod_revision if e else 0) for k, e in entries.items())
        outcome = await txn(transport, unchanged, writes, reads, sequencer)
        if outcome:
            return found
    raise Busy(f"the keys were modified concurrently {TRIES_MAX} times: use a lock")
