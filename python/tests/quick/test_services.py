"""Instances of services."""

from __future__ import annotations

import http.server
import threading
import urllib.error
import urllib.request

import synod
import synod.testing
from synod import api

from ..support import PATIENCE, PORTS, OnOneNode, free_address, until


class Hello(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(204)
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        pass


class Services(OnOneNode):
    @classmethod
    def make_cluster(cls) -> synod.testing.Cluster:
        return synod.testing.Cluster(proxy=True, ports=PORTS)

    def test_the_balancer_reaches_an_instance_while_it_is_healthy(self) -> None:
        address = free_address()
        server = self.keep(http.server.HTTPServer(("127.0.0.1", int(address.split(":")[1])), Hello))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.addCleanup(server.shutdown)
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))

        def status() -> int:
            try:
                with direct.open(f"{self.cluster.proxy_url}/web/") as answer:
                    return int(answer.status)
            except urllib.error.HTTPError as refused:
                refused.close()
                return refused.code

        web = self.client.service("web")
        with web.register("a", address=address, mode="active/active", tags=["blue"]) as instance:
            self.assertTrue(instance.active)
            until("an answer", lambda: status() == 204)
            instance.set_health(False, "the disk is full")
            self.assertFalse(instance.active)
            until("a refusal", lambda: status() == 503)
            (listed,) = web.instances()
            self.assertEqual((listed.why, listed.tags), ("the disk is full", ["blue"]))
            with self.assertRaisesRegex(synod.Refused, "active/active"):
                self.keep(web.register("b"))
        self.assertEqual(web.instances(), [])

    def test_one_instance_is_active_and_others_take_over(self) -> None:
        db = self.client.service("db")
        a = self.keep(db.register("a"))
        self.assertTrue(a.wait_active(PATIENCE))
        b, tokens = self.keep(db.register("b")), [a.token]
        self.client.put("primary", "a", holder=a)
        self.assertRaises(synod.Lost, self.client.put, "primary", "b", holder=b)

        self.assertEqual(db.failover("b"), "b")
        self.assertTrue(b.wait_active(PATIENCE) and not a.active)
        tokens.append(b.token)
        b.set_health(False)
        self.assertTrue(a.wait_active(PATIENCE) and not b.active)
        tokens.append(a.token)
        self.assertEqual(tokens, sorted(set(tokens)))
        self.assertRegex(self.cluster.run("service", "list", "db"), r"a +active +healthy")

    def test_an_instance_returns_after_its_session_was_ended(self) -> None:
        queue = self.client.service("queue")
        self.keep(queue.register("a", mode="active/active", ttl=2))
        with self.assertRaisesRegex(synod.Conflict, "cannot be registered"):
            self.keep(queue.register("a", mode="active/active", ttl=1))
        (before,) = queue.instances()
        self.client.call(api.SessionCloseRequest(before.session))
        until("its return", lambda: [one for one in queue.instances() if one.active])
        self.assertNotEqual(queue.instances()[0].session, before.session)
