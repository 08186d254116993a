"""Jobs and deployments, by way of the `synod` command.

The cluster has no call for them: a client checks a job, looks up its image and writes its record.
The command does all that, and the wheel brings it in the version of this package.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import subprocess
from collections.abc import Mapping, Sequence
from typing import Optional, Union

from .. import _gevent
from .._errors import Busy, Conflict, Denied, Error, Refused, Unavailable
from .._jobs import JobStatus, status_of
from .._program import program
from ._tasks import IN_CALLER, now
from ._transport import Transport

#: Seconds between two looks at a job: at first, and at most.
LOOK_FIRST = 0.1
LOOK_MAX = 2.0

_BY_PHRASE: tuple[tuple[str, type[Error]], ...] = (
    ("no endpoint answers", Unavailable),
    ("no answer within", Unavailable),
    ("permission denied", Denied),
    ("user name is empty", Denied),
    ("has not ended", Conflict),
)


async def _execute(argv: list[str], env: dict[str, str]) -> tuple[Optional[int], bytes, bytes]:
    """Runs a program; its exit code, its output and its errors."""
    if _gevent.is_active() and (in_caller := IN_CALLER.get(None)) is not None:
        # gevent can wait for a child process only on the main thread.
        done = await in_caller(
            lambda: subprocess.run(argv, env=env, stdin=subprocess.DEVNULL, capture_output=True)
        )
        return done.returncode, done.stdout, done.stderr
    process = await asyncio.create_subprocess_exec(
        *argv, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    try:
        out, errors = await process.communicate()
    except BaseException:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()
        raise
    return process.returncode, out, errors


async def _synod(transport: Transport, command: Sequence[str], *arguments: str) -> bytes:
    """What the command prints. It asks the same cluster as the same user."""
    variables = {**os.environ, **transport.settings.variables()}
    argv = [
        program(),
        *command,
        f"--endpoints={','.join(transport.endpoints)}",
        f"--timeout={max(round(transport.timeout), 1)}",
        *arguments,
    ]
    env = {name: value for name, value in variables.items() if value is not None}
    code, out, errors = await _execute(argv, env)
    if code == 0:
        return out
    text = errors.decode(errors="replace").strip().removeprefix("synod: ")
    # Later lines have a program's own last words.
    reason = text.partition("\n")[0]
    kind = next((kind for phrase, kind in _BY_PHRASE if phrase in reason), Refused)
    raise kind(text or f"synod {' '.join(command)} ended with code {code}")


def _flags(env: Optional[Mapping[str, str]], **given: object) -> list[str]:
    flags = [f"--{name}={value}" for name, value in given.items() if value is not None]
    return flags + [f"--env={name}={value}" for name, value in (env or {}).items()]


def _argv(command: Sequence[str], options: Sequence[str]) -> list[str]:
    if isinstance(command, str) or isinstance(options, str):
        raise TypeError('give a list of words, such as ["sh", "-c", "echo hello"]')
    return [*options, *(["--command", *command] if command else [])]


class Job:
    """A job or a deployment on the cluster."""

    def __init__(self, transport: Transport, name: str) -> None:
        if name.startswith("-"):
            raise ValueError(f"{name!r} is not the name of a job: it begins with a dash")
        self._transport, self._name = transport, name

    @property
    def name(self) -> str:
        """What it is called."""
        return self._name

    async def status(self) -> JobStatus:
        """Its state, and that of each task."""
        output = await _synod(self._transport, ["job", "status"], "--output=json", self._name)
        return status_of(json.loads(output))

    async def wait(self, timeout: Optional[float] = None) -> JobStatus:
        """Waits until it has ended, well or not. After `timeout` seconds, `Busy` is raised."""
        begun, pause = now(), LOOK_FIRST
        while not (status := await self.status()).ended:
            if timeout is not None and now() - begun >= timeout:
                advice = "wait longer, or stop it"
                raise Busy(f"job {self._name!r} still {status.state} after {timeout} s: {advice}")
            await asyncio.sleep(pause)
            pause = min(pause * 1.5, LOOK_MAX)
        return status

    async def logs(self, task: Optional[int] = None, *, stderr: bool = False) -> str:
        """What a task has written so far. The default is task 0, or all of a deployment."""
        flags = _flags(None, task=task) + ["--stderr"] * stderr
        written = await _synod(self._transport, ["job", "logs"], *flags, self._name)
        return written.decode(errors="replace")

    async def stop(self) -> None:
        """Asks its tasks to end, and kills them after five seconds."""
        await _synod(self._transport, ["job", "stop"], self._name)


class Jobs:
    """The cluster's jobs. Sizes are bytes, or text such as "2GiB".

    `options` takes any further flags of the command, such as `["--where", "rack=r7"]`.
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
        options: Sequence[str] = (),
    ) -> Job:
        """Submits a job of `count` tasks, as `synod job run --detach` does."""
        flags = _flags(
            env, name=name, image=image, count=count, cores=cores, memory=memory, gpus=gpus
        )
        argv = ["--detach", "--output=json", *flags, *_argv(command, options)]
        output = await _synod(self._transport, ["job", "run"], *argv)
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
        options: Sequence[str] = (),
    ) -> Job:
        """Starts or updates a service as `synod deploy` does, and waits until it is healthy.

        What you leave out stays as it is. `count` may be a range, such as "2..10".
        """
        job = self.get(name)
        flags = _flags(env, image=image, count=count, cores=cores, memory=memory, gpus=gpus)
        await _synod(self._transport, ["deploy", name], *flags, *_argv(command, options))
        return job

    def get(self, name: str) -> Job:
        """The job of this name. The cluster is not asked yet."""
        return Job(self._transport, name)

    async def all(self) -> list[JobStatus]:
        """All jobs that the cluster remembers, the latest last."""
        output = await _synod(self._transport, ["job", "list"], "--output=json")
        return [status_of(json.loads(line)) for line in output.splitlines()]
