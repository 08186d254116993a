"""The rows of the Python package. Its blocking classes run those of `synod.aio`, so they stand for both."""

import importlib
import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from scenarios.benchmarks.interfaces.site import Site
from scenarios.benchmarks.interfaces.stopwatch import CLUSTER, ONE, Stopwatch
from scenarios.benchmarks.interfaces.terminal import NUMBERS
from scenarios.harness.base import ROOT

KIND = "Python call"
sys.path.insert(0, str(ROOT / "python"))
PACKAGE: Any = importlib.import_module("synod")
WAIT_S = 30
STOPPABLE = ["sh", "-c", "trap exit TERM; echo started; sleep 600 & wait"]


def name_of(method: Any) -> str:
    return str(method.__qualname__)


def discover() -> list[str]:
    """Lists the public methods of the classes that talk to a cluster. Their properties send nothing."""
    classes = [found for name in PACKAGE.__all__ if inspect.isclass(found := getattr(PACKAGE, name)) and found.__module__ == PACKAGE.Client.__module__]
    return [name_of(method) for found in classes for name, method in vars(found).items() if inspect.isfunction(method) and not name.startswith("_")]


class Caller:
    def __init__(self, site: Site, stopwatch: Stopwatch, client: Any) -> None:
        self.site = site
        self.stopwatch = stopwatch
        self.client = client
        self.name = f"new{next(NUMBERS)}"

    def call(self, method: Any, *arguments: object, scope: str = CLUSTER, **options: object) -> Any:
        with self.stopwatch.time(KIND, name_of(method), scope):
            return method(*arguments, **options)

    @contextmanager
    def enter(self, method: Any, *arguments: object, **options: object) -> Iterator[Any]:
        """Times a call until its `with` block is entered."""
        with ExitStack() as stack:
            entered = None
            with self.stopwatch.time(KIND, name_of(method), CLUSTER):
                entered = stack.enter_context(method(*arguments, **options))
            yield entered


def keys(caller: Caller) -> None:
    call, client, key = caller.call, caller.client, caller.name
    with caller.enter(client.watch, key) as changes:
        call(client.put, key, "hello")
        assert call(changes.next, WAIT_S)
        call(changes.close)

    assert call(client.get, key) == b"hello"
    assert call(client.entry, key)
    assert call(client.entries, "synod/job/", keys_only=True)
    call(client.txn, then=[PACKAGE.Put(key, "again")])
    call(client.transact, [key], lambda _: [PACKAGE.Put(key, "once more")])
    assert call(client.delete, key) == 1
    call(client.call, PACKAGE.api.StatusRequest())


def files(caller: Caller) -> None:
    call, tree, path = caller.call, caller.client.files, caller.name
    call(tree.set, path, "hello")
    with caller.enter(tree.watch, path):
        assert call(tree.get, path) == b"hello"

    assert call(tree.entry, path)
    assert path in call(tree.children)
    assert call(tree.delete, path)


def coordination(caller: Caller) -> None:
    call, client = caller.call, caller.client
    with caller.enter(client.lease) as lease, caller.enter(client.session), caller.enter(client.lock, caller.name) as lock:
        call(lease.wait_lost, 0)
        call(lock.wait_lost, 0)

    election = call(client.election, f"{caller.name}-election")
    with caller.enter(election.lead, "me") as office, caller.enter(election.observe):
        call(office.proclaim, "here")
        assert call(election.leader) == "here"

    with caller.enter(client.outside) as transaction:
        call(transaction.part, "orders")
        assert call(transaction.commit)
        call(transaction.done, "orders")


def services(caller: Caller) -> None:
    call, client = caller.call, caller.client
    assert call(client.service(f"{caller.site.observed.name}-web").instances, scope=ONE)

    service = call(client.service, caller.name)
    with caller.enter(service.register, "a") as first:
        assert call(first.wait_active, WAIT_S)
        with service.register("b"):
            call(first.set_health, True)
            call(service.report, "a", True)
            assert call(service.failover) == "b"


def reservations(caller: Caller) -> None:
    with caller.enter(caller.client.resources, cores=0.1, timeout=WAIT_S) as grant:
        assert grant.node


def job_states(caller: Caller) -> None:
    call, jobs = caller.call, caller.client.jobs
    assert len(call(jobs.all)) >= len(caller.site.applications)

    web = call(jobs.get, f"{caller.site.observed.name}-web", scope=ONE)
    call(web.status, scope=ONE)
    assert "ordered" in call(web.logs, scope=ONE)


def job_runs(caller: Caller) -> None:
    call, jobs = caller.call, caller.client.jobs
    call(call(jobs.run, ["true"], image="box:1").wait, WAIT_S)

    service = call(jobs.deploy, caller.name, STOPPABLE, image="box:1", options=["--no-port"], scope=ONE)
    call(service.stop, scope=ONE)


def closing(caller: Caller) -> None:
    caller.client.get(caller.name)
    caller.call(caller.client.close)


def time_calls(site: Site, stopwatch: Stopwatch) -> None:
    def play(script: Callable[[Caller], None]) -> None:
        script(Caller(site, stopwatch, client))

    with PACKAGE.Client(f"https://{site.machine.address}:2379", ca="ca.pem", cert="root.pem", key="root.key") as client:
        for script in (keys, files, coordination, services, reservations, job_states, job_runs, closing):
            stopwatch.repeat(f"Python: {script.__name__}", partial(play, script))
