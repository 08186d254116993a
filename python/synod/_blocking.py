"""The blocking client.

Generated from `synod.aio` by `cargo xtask python`. Do not edit.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Generic, Optional, TypeVar, Union, cast

from . import aio, api
from ._bridge import Blocking
from ._jobs import JobStatus
from ._keys import Change, Entries
from ._settings import File
from ._txn import Condition, Decide, Found, Holder, Operation, Outcome
from ._wire import Call, Data, R

S = TypeVar("S")
T = TypeVar("T")


class Client(Blocking, of=aio.Client):
    """A cluster of Synod or of etcd. It connects at the first call.

    With etcd, only keys, watches, leases, transactions and `call` work.
    """

    def __init__(
        self,
        endpoints: Union[str, Iterable[str], None] = None,
        *,
        ca: Optional[File] = None,
        cert: Optional[File] = None,
        key: Optional[File] = None,
        user: Optional[str] = None,
        password: Optional[str] = None,
        timeout: float = 10.0,
        discover: bool = True,
    ) -> None:
        """What you leave out is taken from the variables of the `synod` command; "" is none.

        `ca` is the authority that signed the nodes' certificates; `cert` and `key` are your own.
        A call tries the nodes for `timeout` seconds. With `discover`, the client also uses the
        members that `endpoints` does not name.
        """
        self._inner = aio.Client(endpoints, ca=ca, cert=cert, key=key, user=user, password=password, timeout=timeout, discover=discover)

    def get(self, key: Data) -> Optional[bytes]:
        """The value of a key; None if there is no such key."""
        return cast("Optional[bytes]", self._call("get", key))

    def entry(self, key: Data, *, revision: int = 0) -> Optional[api.KeyValue]:
        """A key with its value, revisions and lease: now, or at an earlier `revision`."""
        return cast("Optional[api.KeyValue]", self._call("entry", key, revision=revision))

    def entries(self, prefix: Data, *, revision: int = 0, keys_only: bool = False) -> Entries:
        """All keys that begin with `prefix`, as they were at one revision."""
        return cast("Entries", self._call("entries", prefix, revision=revision, keys_only=keys_only))

    def put(
        self, key: Data, value: Data, *, lease: int = 0, holder: Optional[Holder] = None
    ) -> int:
        """Writes a key; the revision of the write.

        With the `id` of a lease or a session, the key ends when that does. With a `holder`, the
        cluster writes only if that lock or leadership is still held; otherwise `Lost` is raised.
        """
        return cast("int", self._call("put", key, value, lease=lease, holder=holder))

    def delete(
        self, key: Data, *, prefix: bool = False, holder: Optional[Holder] = None
    ) -> int:
        """Deletes a key, or all keys that begin with it; how many there were."""
        return cast("int", self._call("delete", key, prefix=prefix, holder=holder))

    def txn(
        self,
        when: Iterable[Condition] = (),
        then: Iterable[Operation] = (),
        otherwise: Iterable[Operation] = (),
        *,
        holder: Optional[Holder] = None,
    ) -> Outcome:
        """Checks conditions and carries out one of two lists of operations, in one step.

        The keys may lie in several cells. Then reads come before writes, and `holder` is refused.
        """
        return cast("Outcome", self._call("txn", when, then, otherwise, holder=holder))

    def transact(
        self, keys: Iterable[Data], decide: Decide, *, holder: Optional[Holder] = None
    ) -> Found:
        """Reads keys, and carries out the operations that `decide` returns for their values.

        If somebody changes one of the keys meanwhile, `decide` is called again with the new values.
        The result is what it was last called with.
        """
        return cast("Found", self._call("transact", keys, decide, holder=holder))

    def watch(
        self, key: Data, *, prefix: bool = False, start_revision: int = 0, previous: bool = False
    ) -> Stream[Change]:
        """Each change of a key, or of all keys that begin with it, once and in order.

        It begins now, or at `start_revision`. With `previous`, changes have the old entry, too.
        """
        return cast("Stream[Change]", self._call("watch", key, prefix=prefix, start_revision=start_revision, previous=previous))

    def lease(self, ttl: int = 10) -> Lease:
        """A lease for a `with` block. If this process dies, it ends after `ttl` seconds."""
        return cast("Lease", self._call("lease", ttl))

    def session(self, name: str = "", *, ttl: int = 12) -> Session:
        """A session for a `with` block. If this process dies, it ends after `ttl` seconds."""
        return cast("Session", self._call("session", name, ttl=ttl))

    def lock(
        self,
        name: str,
        *,
        shared: bool = False,
        ttl: int = 12,
        lock_delay: int = 0,
        owner: str = "",
        timeout: Optional[float] = None,
    ) -> Lock:
        """A lock. Its `with` block begins when this process holds it.

        If this process dies, others get the lock after `ttl` seconds, and `lock_delay` more. After
        `timeout` seconds of waiting, `Busy` is raised; 0 does not wait. `owner` is shown to people.
        """
        return cast("Lock", self._call("lock", name, shared=shared, ttl=ttl, lock_delay=lock_delay, owner=owner, timeout=timeout))

    def election(self, name: str) -> Election:
        """An election, in which one of several processes leads."""
        return cast("Election", self._call("election", name))

    def service(self, name: str) -> Service:
        """A service: register an instance of it, or find the instances."""
        return cast("Service", self._call("service", name))

    @property
    def files(self) -> Files:
        """The cluster's small files."""
        return cast("Files", self._get("files"))

    @property
    def jobs(self) -> Jobs:
        """The cluster's jobs and deployments."""
        return cast("Jobs", self._get("jobs"))

    def resources(
        self,
        *,
        cores: float = 0.0,
        memory: int = 0,
        disk: int = 0,
        gpus: Union[int, api.GpuNeeds] = 0,
        ports: Sequence[int] = (),
        licences: Optional[Mapping[str, int]] = None,
        where: Optional[Mapping[str, str]] = None,
        queue: str = "",
        priority: Optional[int] = None,
        ttl: int = 10,
        timeout: Optional[float] = None,
    ) -> Grant:
        """A part of one machine. Its `with` block begins when the scheduler has granted it.

        `memory` and `disk` are bytes, and port 0 is any port. `where` names attributes that the
        node must have, such as `{"node": "n1"}`. `ttl` and `timeout` are as for a lock.
        """
        return cast("Grant", self._call("resources", cores=cores, memory=memory, disk=disk, gpus=gpus, ports=ports, licences=licences, where=where, queue=queue, priority=priority, ttl=ttl, timeout=timeout))

    def outside(self, prefix: str = "outside/", *, ttl: int = 12) -> Outside:
        """A transaction over other databases, for a `with` block. Its keys begin with `prefix`."""
        return cast("Outside", self._call("outside", prefix, ttl=ttl))

    def call(self, request: Call[R], *, cell: str = "", repeat: bool = False) -> R:
        """Sends any request of `synod.api` that has one answer; to one `cell` if you name it.

        Set `repeat` if it does no harm to carry it out twice. It is then sent to the next node even
        if the first one may have got it.
        """
        return cast("R", self._call("call", request, cell=cell, repeat=repeat))

    def close(self) -> None:
        """Closes idle connections now, and not after half a minute. The client stays usable."""
        self._call("close")

    def __enter__(self: S) -> S:
        cast(Blocking, self)._call("__aenter__")
        return self

    def __exit__(self, *error: object) -> None:
        self._call("__aexit__", *error)


class Election(Blocking, of=aio.Election):
    """An election."""

    def lead(
        self,
        candidate: str,
        *,
        priority: int = 0,
        preempt: bool = False,
        ttl: int = 10,
        timeout: Optional[float] = None,
    ) -> Office:
        """A leadership. Its `with` block begins when this candidate leads.

        The greatest priority wins, and then the candidate that has stood the longest. With
        `preempt`, a leader with a smaller priority is asked to resign. If this process dies,
        another leads after `ttl` seconds. After `timeout` seconds of waiting, `Busy` is raised.
        """
        return cast("Office", self._call("lead", candidate, priority=priority, preempt=preempt, ttl=ttl, timeout=timeout))

    def leader(self) -> Optional[str]:
        """The name of the leader, or what it has proclaimed since; None if nobody leads."""
        return cast("Optional[str]", self._call("leader"))

    def observe(self) -> Stream[api.ElectionObserveResponse]:
        """The leader and the candidates: now, and after each change."""
        return cast("Stream[api.ElectionObserveResponse]", self._call("observe"))


class Files(Blocking, of=aio.Files):
    """The cluster's tree of small files. Slashes at the ends of a path are ignored."""

    def get(self, path: str) -> Optional[bytes]:
        """The contents of a file; None if there is no such file."""
        return cast("Optional[bytes]", self._call("get", path))

    def entry(self, path: str) -> Optional[api.FileNode]:
        """A file with its contents and its generation; None if there is no such file."""
        return cast("Optional[api.FileNode]", self._call("entry", path))

    def set(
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
        """Writes a file; its new generation.

        `Conflict` is raised if the file is not of `generation`, or exists although `new` is set.
        `parents` creates the files above it. With the `id` of a `session`, it ends when that does.
        """
        return cast("int", self._call("set", path, contents, generation=generation, new=new, parents=parents, session=session, holder=holder))

    def delete(
        self, path: str, *, generation: int = 0, holder: Optional[Holder] = None
    ) -> bool:
        """Deletes a file that has none below it; whether there was one."""
        return cast("bool", self._call("delete", path, generation=generation, holder=holder))

    def children(self, path: str = "") -> list[str]:
        """The names of the files directly below one, in order."""
        return cast("list[str]", self._call("children", path))

    def watch(self, path: str) -> Stream[api.FileEvent]:
        """What happens to a file, to those directly below it, and to the lock of the same name.

        An event of kind `BEGUN` comes first, and after each reconnection: read the file again then.
        """
        return cast("Stream[api.FileEvent]", self._call("watch", path))


class Hold(Blocking, of=aio.Hold):
    """Something that a `with` block waits for, holds, and gives back at its end."""

    @property
    def held(self) -> bool:
        """Whether you can rely on it at this moment. Ask again before each step of long work."""
        return cast("bool", self._get("held"))

    @property
    def token(self) -> int:
        """The fencing token. It is greater than that of every earlier exclusive holder."""
        return cast("int", self._get("token"))

    @property
    def session(self) -> Session:
        """The session that holds it. Keys and files that are bound to its `id` end with it."""
        return cast("Session", self._get("session"))

    def wait_lost(self, timeout: Optional[float] = None) -> bool:
        """Waits until `held` is false, for `timeout` seconds at most; whether it is."""
        return cast("bool", self._call("wait_lost", timeout))

    def __enter__(self: S) -> S:
        cast(Blocking, self)._call("__aenter__")
        return self

    def __exit__(self, *error: object) -> None:
        self._call("__aexit__", *error)


class Job(Blocking, of=aio.Job):
    """A job or a deployment on the cluster."""

    @property
    def name(self) -> str:
        """What it is called."""
        return cast("str", self._get("name"))

    def status(self) -> JobStatus:
        """Its state, and that of each task."""
        return cast("JobStatus", self._call("status"))

    def wait(self, timeout: Optional[float] = None) -> JobStatus:
        """Waits until it has ended, well or not. After `timeout` seconds, `Busy` is raised."""
        return cast("JobStatus", self._call("wait", timeout))

    def logs(self, task: Optional[int] = None, *, stderr: bool = False) -> str:
        """What a task has written so far. The default is task 0, or all of a deployment."""
        return cast("str", self._call("logs", task, stderr=stderr))

    def stop(self) -> None:
        """Asks its tasks to end, and kills them after five seconds."""
        self._call("stop")


class Jobs(Blocking, of=aio.Jobs):
    """The cluster's jobs. Sizes are bytes, or text such as "2GiB".

    `options` takes any further flags of the command, such as `["--where", "rack=r7"]`. Such a call
    runs the `synod` command.
    """

    def run(
        self,
        command: Sequence[str] = (),
        *,
        name: Optional[str] = None,
        image: Optional[str] = None,
        count: Optional[int] = None,
        cores: Optional[float] = None,
        memory: Union[int, str, None] = None,
        gpus: Optional[int] = None,
        env: Optional[Mapping[str, str]] = None,
        application: Optional[str] = None,
        options: Sequence[str] = (),
    ) -> Job:
        """Submits a job of `count` tasks, as `synod job run --detach` does."""
        return cast("Job", self._call("run", command, name=name, image=image, count=count, cores=cores, memory=memory, gpus=gpus, env=env, application=application, options=options))

    def deploy(
        self,
        name: str,
        command: Sequence[str] = (),
        *,
        image: Optional[str] = None,
        count: Union[int, str, None] = None,
        cores: Optional[float] = None,
        memory: Union[int, str, None] = None,
        gpus: Optional[int] = None,
        env: Optional[Mapping[str, str]] = None,
        application: Optional[str] = None,
        options: Sequence[str] = (),
    ) -> Job:
        """Starts or updates a service as `synod deploy` does, and waits until it is healthy.

        What you leave out stays as it is. `count` may be a range, such as "2..10".
        """
        return cast("Job", self._call("deploy", name, command, image=image, count=count, cores=cores, memory=memory, gpus=gpus, env=env, application=application, options=options))

    def get(self, name: str) -> Job:
        """The job of this name. The cluster is not asked yet."""
        return cast("Job", self._call("get", name))

    def all(self) -> list[JobStatus]:
        """All jobs that the cluster remembers, the latest last."""
        return cast("list[JobStatus]", self._call("all"))


class Lease(Blocking, of=aio.Lease):
    """A lease that is renewed inside its `with` block. Its keys are deleted when it ends."""

    @property
    def id(self) -> int:
        """Its number, as `put(..., lease=...)` takes it."""
        return cast("int", self._get("id"))

    @property
    def alive(self) -> bool:
        """Whether you can rely on it at this moment."""
        return cast("bool", self._get("alive"))

    def wait_lost(self, timeout: Optional[float] = None) -> bool:
        """Waits until `alive` is false, for `timeout` seconds at most; whether it is."""
        return cast("bool", self._call("wait_lost", timeout))

    def __enter__(self: S) -> S:
        cast(Blocking, self)._call("__aenter__")
        return self

    def __exit__(self, *error: object) -> None:
        self._call("__aexit__", *error)


class Outside(Blocking, of=aio.Outside):
    """A transaction whose parts are prepared in databases, and which the cluster decides.

    If its `with` block ends without `commit`, `synod txn resolve` rolls all parts back.
    """

    def part(self, database: str) -> str:
        """The name for `PREPARE TRANSACTION` in the database that `resolve --name` calls so."""
        return cast("str", self._call("part", database))

    def commit(self, operations: Iterable[Operation] = ()) -> bool:
        """Decides to commit all parts, and carries out the operations in the same step.

        Call it when every database has prepared its part. False: it is too late, so roll back.
        After an error, leave the parts to `synod txn resolve`.
        """
        return cast("bool", self._call("commit", operations))

    def done(self, database: str) -> None:
        """Says that a database has committed its part, so the cluster can forget the decision."""
        self._call("done", database)

    def __enter__(self: S) -> S:
        cast(Blocking, self)._call("__aenter__")
        return self

    def __exit__(self, *error: object) -> None:
        self._call("__aexit__", *error)


class Instance(Blocking, of=aio.Instance):
    """This process as an instance of a service, inside a `with` block.

    If the cluster ends its session, it registers again. While it is the active instance of an
    active/passive service, you can pass it as `holder` to a write.
    """

    @property
    def active(self) -> bool:
        """Whether it is to serve at this moment. Ask again before each step of long work."""
        return cast("bool", self._get("active"))

    @property
    def token(self) -> int:
        """The fencing token of the active instance of an active/passive service."""
        return cast("int", self._get("token"))

    @property
    def sequencer(self) -> str:
        """The proof that it is the active instance of an active/passive service."""
        return cast("str", self._get("sequencer"))

    def wait_active(self, timeout: Optional[float] = None) -> bool:
        """Waits until `active` is true, for `timeout` seconds at most; whether it is."""
        return cast("bool", self._call("wait_active", timeout))

    def set_health(self, healthy: bool, why: str = "") -> None:
        """Says whether it can serve. One that cannot gets no requests, and another takes over."""
        self._call("set_health", healthy, why)

    def __enter__(self: S) -> S:
        cast(Blocking, self)._call("__aenter__")
        return self

    def __exit__(self, *error: object) -> None:
        self._call("__aexit__", *error)


class Service(Blocking, of=aio.Service):
    """A service and its instances."""

    def register(
        self,
        instance: str = "",
        *,
        address: str = "",
        mode: str = "active/passive",
        healthy: bool = True,
        weight: Optional[int] = None,
        release: str = "",
        tags: Iterable[str] = (),
        needs: Iterable[str] = (),
        ttl: int = 5,
    ) -> Instance:
        """An instance, registered inside its `with` block. The default name is HOST:PID.

        The load balancer sends requests to its `address` while it is active. In `mode`
        "active/passive" one healthy instance is active, and in "active/active" all of them are.
        If this process dies, the instance is removed after `ttl` seconds.
        """
        return cast("Instance", self._call("register", instance, address=address, mode=mode, healthy=healthy, weight=weight, release=release, tags=tags, needs=needs, ttl=ttl))

    def instances(self) -> list[api.ServiceInstance]:
        """All its instances, with their addresses, health and roles."""
        return cast("list[api.ServiceInstance]", self._call("instances"))

    def failover(self, to: str = "", *, timeout: float = 10.0) -> str:
        """Makes another instance the active one; its name."""
        return cast("str", self._call("failover", to, timeout=timeout))

    def report(self, instance: str, healthy: bool, why: str = "") -> None:
        """Reports the health of an instance that `synod service register --check ttl:N` keeps."""
        self._call("report", instance, healthy, why)


class Stream(Blocking, Generic[T], of=aio.Stream):
    """Events to iterate over. If its node is lost, the stream goes on at another one.

    It begins when you enter it by `with`, or else when you ask for the first event.
    """

    def next(self, timeout: Optional[float] = None) -> Optional[T]:
        """The next event; None if none comes within `timeout` seconds, or the stream is closed."""
        return cast("Optional[T]", self._call("next", timeout))

    def close(self) -> None:
        """Ends the stream, also for another thread or task that iterates over it."""
        self._call("close")

    def __enter__(self: S) -> S:
        cast(Blocking, self)._call("__aenter__")
        return self

    def __exit__(self, *error: object) -> None:
        self._call("__aexit__", *error)

    def __iter__(self: S) -> S:
        return self

    def __next__(self) -> T:
        try:
            return cast("T", self._call("__anext__"))
        except StopAsyncIteration:
            raise StopIteration from None


class Lock(Hold, of=aio.Lock):
    """A lock. Pass it as `holder` to a write, and the write happens only while it is held."""

    @property
    def name(self) -> str:
        """What it is called."""
        return cast("str", self._get("name"))

    @property
    def sequencer(self) -> str:
        """The proof that it is held, as `synod put --sequencer` takes it."""
        return cast("str", self._get("sequencer"))


class Grant(Hold, of=aio.Grant):
    """A part of one machine, which neither a job nor another program gets meanwhile."""

    @property
    def node(self) -> str:
        """The name of the node that has the resources."""
        return cast("str", self._get("node"))

    @property
    def gpus(self) -> list[str]:
        """The GPUs, as CUDA_VISIBLE_DEVICES names them."""
        return cast("list[str]", self._get("gpus"))

    @property
    def ports(self) -> list[int]:
        """The ports, in the order in which you asked for them."""
        return cast("list[int]", self._get("ports"))


class Session(Lease, of=aio.Session):
    """A lease with a name, which `synod session list` shows. Files can end with it, too."""


class Office(Lock, of=aio.Office):
    """The lock that an election's leader holds.

    `held` also turns false when a better candidate preempts this one. That one leads when the
    `with` block has ended.
    """

    def proclaim(self, value: Data) -> None:
        """Changes what observers see of this leader."""
        self._call("proclaim", value)
