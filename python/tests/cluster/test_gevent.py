"""The client under gevent. Patching cannot be undone, so each test has its own process."""

from __future__ import annotations

import importlib.util
import subprocess
import sys
import textwrap
import unittest
from pathlib import Path

from ..support import PATIENCE, OnOneNode

PATCH = "import gevent.monkey; gevent.monkey.patch_all()\n"


@unittest.skipUnless(importlib.util.find_spec("gevent"), "gevent is not installed")
class Gevent(OnOneNode):
    def succeeds(self, program: str) -> str:
        """Runs a program; what it writes to its standard error."""
        done = subprocess.run(
            [sys.executable, "-c", program],
            cwd=Path(__file__).parents[2],
            capture_output=True,
            text=True,
            timeout=3 * PATIENCE,
        )
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        return done.stderr

    def passes(self, program: str) -> None:
        """Runs a patched program that has a `client`. It must end without a complaint."""
        head = f"import synod\nclient = synod.Client({self.cluster.endpoints})\n"
        self.assertEqual(self.succeeds(PATCH + head + textwrap.dedent(program)), "")

    def test_the_tests_of_the_other_calls_pass(self) -> None:
        names = [f"tests.quick.test_{name}" for name in ("keys", "locks", "files", "services")]
        names += ["tests.cluster.test_secure"]
        names += ["tests.cluster.test_jobs.Jobs.test_refusals_and_a_stop"]
        self.succeeds(f"{PATCH}import unittest; unittest.main(None, argv={['gevent', *names]})")

    def test_other_greenlets_run_and_see_no_event_loop(self) -> None:
        program = """
            import asyncio

            def count():
                with client.lock("counter"):
                    client.put("counter", str(int(client.get("counter")) + 1))

            client.put("counter", "0")
            with client.lock("counter"):
                greenlets = [gevent.spawn(count) for _ in range(10)]
                while len(client.call(synod.api.LockDescribeRequest(b"counter")).waiters) < 10:
                    gevent.sleep(0.01)
                assert asyncio._get_running_loop() is None
            gevent.joinall(greenlets, raise_error=True)
            assert client.get("counter") == b"10"
            """
        self.passes(program)
        # gevent warns when it patches after `ssl` has been imported, so ignore what it prints.
        head = f"import synod\nclient = synod.Client({self.cluster.endpoints})\n"
        self.succeeds(head + PATCH + textwrap.dedent(program))

    def test_a_killed_greenlet_leaves_no_session(self) -> None:
        program = """
            def hold():
                with client.lock("killed", ttl=600):
                    client.get("killed")

            for step in range(60):
                greenlet = gevent.spawn(hold)
                gevent.sleep(step / 2000)
                greenlet.kill()
            # The lock is granted while the hub is blocked, so the kill comes before the result.
            greenlet = gevent.spawn(hold)
            gevent.sleep(0)
            gevent.monkey.get_original("time", "sleep")(0.5)
            greenlet.kill()
            while client.call(synod.api.SessionListRequest()).sessions:
                gevent.sleep(0.05)
            """
        self.passes(program)

    def test_a_killed_reader_loses_no_event(self) -> None:
        program = f"""
            with client.watch("unread") as changes:
                client.put("unread", "1")
                reader = gevent.spawn(changes.next)
                gevent.sleep(0)
                gevent.monkey.get_original("time", "sleep")(0.5)
                reader.kill()
                event = reader.value
                if isinstance(event, gevent.GreenletExit):
                    event = changes.next({PATIENCE})
                assert event.value == b"1"
            """
        self.passes(program)

    def test_a_lock_is_renewed_while_the_hub_is_blocked(self) -> None:
        program = """
            with client.lock("blocked", ttl=3) as lock:
                gevent.monkey.get_original("time", "sleep")(4)
                client.put("blocked", "", holder=lock)
            """
        self.passes(program)

    def test_host_names_native_threads_and_callbacks(self) -> None:
        port = self.cluster.endpoints[0].partition(":")[2]
        program = f"""
            def decide(found):
                assert gevent.getcurrent() is caller
                return [synod.Put("decided", "1")]

            by_name, caller = synod.Client("localhost:{port}"), gevent.getcurrent()
            assert gevent.get_hub().threadpool.apply(by_name.get, ["decided"]) is None
            by_name.transact(["decided"], decide)
            assert by_name.get("decided") == b"1"
            """
        self.passes(program)
