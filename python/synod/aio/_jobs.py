"""Jobs and deployments, through the nodes' job API."""

from __future__ import annotations

import base64
import contextlib
import json
from collections.abc import Mapping, Sequence
from typing import Any, Optional, Union

from .._errors import NOT_FOUND, Busy, Refused
from .._job_spec import Changes, qualified
from .._jobs import JobStatus, status_of
from .._wire import JsonCall
from ._command import arguments, flags, run_synod
from ._tasks import now
from ._transport import Transport

#: Maximum seconds that a node waits for a job to change.
WAIT_MAX = 2.0
#: Attempts at a deployment that conflicts with other changes of the service.
ATTEMPTS_MAX = 10


class _NeedsCommand(Exception):
    """No node has this output, but the `synod` command may find it in the archive."""


async def _call(transport: Transport, method: str, writes: bool = False, **fields: Any) -> Any:
    request = JsonCall(f"/synod/v1/job/{method}", fields)
    return (await (transport.write(request) if writes else transport.read(request))).fields


def _check_words(command: Sequence[str], options: Sequence[str]) -> None:
    if isinstance(command, str) or isinstance(options, str):
        raise TypeError('pass a list of arguments, such as ["sh", "-c", "echo hello"]')


def _failed(name: str, failure: dict[str, Any], release: Optional[int]) -> Refused:
    where = f"{name}/{failure['task']} at {failure['node']}: " if failure["node"] else ""
    subject = f"release {release} of {name}" if release else name
    text = f"{subject} is unhealthy: {where}{failure['why']}"
    return Refused(f"{text}\n{failure.get('stderr', '')}".strip())


class Job:
    """A job or a deployment on the cluster."""

    def __init__(self, transport: Transport, name: str) -> None:
        if name.startswith("-"):
            raise ValueError(f"{name!r} is not a valid job name: it begins with a dash")
        self._transport, self._name = transport, name

    @property
    def name(self) -> str:
        """The job's name."""
        return self._name

    async def _get(self, seen: Optional[str] = None, wait: float = WAIT_MAX) -> Any:
        """Long-polls the node until the job's fingerprint is not `seen`, or for `wait` seconds."""
        wait = max(min(wait, WAIT_MAX, self._transport.timeout / 6), 0)
        return await _call(
            self._transport, "get", name=self._name, fingerprint=seen, wait_ms=int(wait * 1000)
        )

    async def status(self) -> JobStatus:
        """Returns the state of the job and of each task."""
        return status_of((await self._get())["status"])

    async def wait(self, timeout: Optional[float] = None) -> JobStatus:
        """Waits until the job has ended, successfully or not.

        `Busy` is raised after `timeout` seconds.
        """
        begun, answer = now(), await self._get()
        while not (status := status_of(answer["status"])).ended:
            left = WAIT_MAX if timeout is None else begun + timeout - now()
            if left <= 0:
                advice = "wait longer, or stop it"
                raise Busy(f"job {self._name!r} still {status.state} after {timeout} s: {advice}")
            answer = await self._get(answer["fingerprint"], left)
        return status

    async def _wait_healthy(self, version: int) -> None:
        answer = await self._get()
        while True:
            rollout = answer["status"]["rollout"] or {}
            # After a rollback, the status has the release that runs again.
            is_current = rollout.get("version") == version
            release = answer["status"].get("release") if is_current else None
            failed = rollout.get("failed", {})
            if failed.get("version") == version:
                raise _failed(self._name, failed, failed.get("release", release))
            is_stopped = answer["status"]["state"] in ("stopping", "stopped")
            if is_stopped or not is_current:
                raise Refused(f"{self._name} was stopped or changed before it became healthy")
            if answer.get("is_healthy"):
                return
            # Where a rollback is possible, the scheduler decides on it.
            rolls_back = "before" in rollout and rollout.get("caution") != "keep"
            if answer.get("failure") and not rolls_back:
                raise _failed(self._name, answer["failure"], release)
            answer = await self._get(answer["fingerprint"])

    async def _output(self, task: int, stderr: bool) -> bytes:
        """Returns the full output of the task's latest run."""
        pieces: list[bytes] = []
        run, offset = None, 0
        while True:
            part = await _call(
                self._transport, "output", name=self._name, task=task, stderr=stderr, offset=offset
            )
            if part["run"] is None:
                raise _NeedsCommand
            if run not in (None, part["run"]):
                pieces, run, offset = [], None, 0
            elif data := base64.b64decode(part["data"]):
                pieces.append(data)
                run, offset = part["run"], part["offset"] + len(data)
            else:
                return b"".join(pieces)

    async def _instances_output(self, status: JobStatus) -> bytes:
        lines: list[bytes] = []
        for task in status.tasks:
            prefix = f"{task.number}| ".encode() if len(status.tasks) > 1 else b""
            for stderr in (False, True) if task.node else ():
                written = await self._output(task.number, stderr)
                lines += (prefix + line + b"\n" for line in written.splitlines())
        return b"".join(lines)

    async def logs(self, task: Optional[int] = None, *, stderr: bool = False) -> str:
        """Returns a task's output so far. The default is task 0, or all tasks of a deployment."""
        try:
            if task is None and not stderr and (status := await self.status()).details["rollout"]:
                written = await self._instances_output(status)
            else:
                written = await self._output(task or 0, stderr)
        except _NeedsCommand:
            words = flags(None, task=task) + ["--stderr"] * stderr
            written = await run_synod(self._transport, ["job", "logs"], *words, self._name)
        return written.decode(errors="replace")

    async def stop(self) -> None:
        """Asks the job's tasks to exit, and kills them after five seconds."""
        await _call(self._transport, "stop", writes=True, name=self._name)
        with contextlib.suppress(Busy):
            await self.wait(self._transport.timeout)


class Jobs:
    """The cluster's jobs. Sizes are bytes, or text such as "2GiB".

    `options` takes any further flags of the command, such as `["--where", "rack=r7"]`. Such a call
    runs the `synod` command.
    """

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    async def run(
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
        _check_words(command, options)
        changes = Changes(command, image, count, cores, memory, gpus, env, application)
        if not options:
            spec = changes.batch_job(name)
            await _call(self._transport, "submit", writes=True, job=spec)
            return self.get(spec["name"])
        words = [*flags(None, name=name), *_words(changes, options)]
        output = await run_synod(
            self._transport, ["job", "run", "--detach", "--output=json"], *words
        )
        return self.get(json.loads(output)["job"])

    async def deploy(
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

        Omitted settings keep their current values. `count` may be a range, such as "2..10".
        """
        _check_words(command, options)
        changes = Changes(command, image, count, cores, memory, gpus, env, application)
        job = self.get(qualified(application, name))
        is_file = "/" in name or name.endswith((".hcl", ".nomad", ".yaml", ".yml"))
        if not options and not is_file:
            await job._wait_healthy(await self._deploy(job.name, changes))
            return job
        await run_synod(self._transport, ["deploy", name], *_words(changes, options))
        return job

    async def _deploy(self, name: str, changes: Changes) -> int:
        """Stores the changed spec, and returns its version."""
        for _ in range(ATTEMPTS_MAX):
            current, revision = None, 0
            try:
                answer = await _call(self._transport, "get", name=name)
                spec, revision = answer["status"]["job"], answer["revision"]
                current = spec if spec.get("stays") else None
            except Refused as refused:
                if refused.code != NOT_FOUND:
                    raise
            spec = changes.service(name, current)
            with contextlib.suppress(Busy):
                done = await _call(
                    self._transport, "deploy", writes=True, job=spec, revision=revision
                )
                return int(done["version"])
        raise Busy(f"job {name!r} was changed concurrently; try again")

    def get(self, name: str) -> Job:
        """Returns a handle for the job with this name, without contacting the cluster."""
        return Job(self._transport, name)

    async def all(self) -> list[JobStatus]:
        """Returns all jobs that the cluster knows, oldest first."""
        jobs: list[Any] = []
        after = ""
        while after is not None:
            page = await _call(self._transport, "list", after=after)
            jobs, after = jobs + page["jobs"], page["next"]
        return [status_of(job) for job in sorted(jobs, key=lambda job: job["submitted_ms"])]


def _words(changes: Changes, options: Sequence[str]) -> list[str]:
    """Returns the arguments of `synod job run` or `synod deploy` that make these changes."""
    given = {name: value for name, value in vars(changes).items() if name != "command"}
    return [*flags(**given), *arguments(changes.command, options)]
