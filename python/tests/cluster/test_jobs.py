"""Jobs, deployments and resources."""

from __future__ import annotations

import sys
import unittest.mock
import urllib.request

import synod
import synod.testing

from ..support import PATIENCE, PORTS, OnOneNode, beside, until


class Jobs(OnOneNode):
    @classmethod
    def make_cluster(cls) -> synod.testing.Cluster:
        offer = f"--job-offer=cores=4,gpus=1xV100:16GiB,ports={PORTS[-20]}-{PORTS[-1]}"
        return synod.testing.Cluster(jobs=True, proxy=True, settings=[offer], ports=PORTS[:-20])

    def test_a_job_gets_its_words_as_they_are_and_says_how_it_ended(self) -> None:
        script = 'echo "$SYNOD_TASK $A $1"; echo oh >&2; exit $SYNOD_TASK'
        command = ["sh", "-c", script, "sh", "--count 3; $HOME"]
        job = self.client.jobs.run(command, count=2, memory="64MiB", env={"A": "x=1, y"})
        status = job.wait(PATIENCE)
        ends = [(task.node, task.exit_code, task.stderr.strip()) for task in status.tasks]
        self.assertEqual((status.state, ends), ("failed", [("n1", 0, "oh"), ("n1", 1, "oh")]))
        self.assertEqual(job.logs(1), "1 x=1, y --count 3; $HOME\n")
        self.assertEqual(job.logs(stderr=True), "oh\n")
        self.assertIn(job.name, [one.name for one in self.client.jobs.all()])

    def test_refusals_and_a_stop(self) -> None:
        jobs = self.client.jobs
        self.assertRaisesRegex(synod.Refused, "cores missing", jobs.run, ["true"], cores=64)
        self.assertRaisesRegex(synod.Refused, 'job "none" not found', jobs.get("none").status)
        self.assertRaisesRegex(TypeError, "list of arguments", jobs.run, "sleep 1")
        job = jobs.run(["sleep", "600"], name="long", memory=64 << 20)
        self.assertRaises(synod.Conflict, jobs.run, ["true"], name="long")
        self.assertRaises(synod.Busy, job.wait, 0)
        job.stop()
        self.assertEqual(job.wait(PATIENCE).state, "stopped")

    def test_a_deployment_answers_behind_the_balancer(self) -> None:
        script = 'echo hello >index.html; exec "$0" -m http.server --bind 127.0.0.1 $PORT'
        job = self.client.jobs.deploy("web", ["sh", "-c", script, sys.executable])
        self.addCleanup(job.stop)
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"{self.cluster.proxy_url}/web/") as answer:
            self.assertEqual(answer.read(), b"hello\n")

    def test_jobs_need_no_command_unless_options_are_given(self) -> None:
        jobs, script = self.client.jobs, 'echo "$A $B"; exec "$0" -m http.server $PORT -b 127.0.0.1'
        with unittest.mock.patch("synod.aio._command.program", side_effect=AssertionError):
            once = jobs.run(["echo", "hi"], name="once", cores=0.1, application="shop")
            self.assertEqual(once.wait(PATIENCE).details["application"], "shop")
            self.assertEqual((once.name, once.logs()), ("shop-once", "hi\n"))
            web = jobs.deploy("api", ["sh", "-c", script, sys.executable], env={"A": "1"})
            self.addCleanup(web.stop)
            jobs.deploy("api", env={"B": "2"}, count="2..3")
            self.assertIn("1| 1 2\n", web.logs())
            with self.assertRaisesRegex(synod.Refused, "(?s)release 3 of api is unhealthy.*oops"):
                jobs.deploy("api", ["sh", "-c", "echo oops >&2; exit 7"])
            self.assertLessEqual({"shop-once", "api"}, {one.name for one in jobs.all()})
        placed = jobs.run(["true"], cores=0.1, options=["--where", "node=n1"])
        self.assertEqual(placed.wait(PATIENCE).state, "done")

    def test_one_program_at_a_time_has_the_gpu(self) -> None:
        client = self.client

        def wait() -> int:
            with client.resources(gpus=1) as grant:
                return grant.token

        with client.resources(gpus=1, cores=0.5, ports=[0], where={"node": "n1"}) as grant:
            self.assertEqual((grant.node, len(grant.gpus), grant.held), ("n1", 1, True))
            self.assertIn(grant.ports[0], PORTS)
            with self.assertRaises(synod.Busy):
                self.keep(client.resources(gpus=1, timeout=0.3))
            token, second = grant.token, beside(wait)
            until("a waiter", lambda: len(client.call(synod.api.ResourceListRequest()).grants) == 2)
        self.assertGreater(second.result(PATIENCE), token)
