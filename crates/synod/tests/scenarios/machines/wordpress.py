"""Twenty deployments of a WordPress with one replica fail no request. An argument sets another number."""

## needs: curl mmdebstrap nft systemd-nspawn peers/deb/busybox-static peers/deb/runc peers/deb/tini
## test: twenty_deployments_of_wordpress_fail_no_request

import http.client
import json
import shutil
import sys
import threading
import time
import xmlrpc.client
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from scenarios.harness.base import SCALE, main, wait_for
from scenarios.harness.booted import Booted, machines, phase
from scenarios.harness.founding import found
from scenarios.year import images

DEPLOYMENTS = int(sys.argv[3]) if sys.argv[3:] else 20
IMAGES = [images.BY_NAME[name] for name in ("wordpress", "mariadb")]
TITLE, USER, PASSWORD = "Always there", "ann", "not-a-secret"


def fetch(machine: Booted, path: str, body: str | None = None, kind: str = "text/xml") -> str:
    with closing(http.client.HTTPConnection(machine.address, timeout=90 * SCALE)) as connection:
        connection.request("POST" if body else "GET", path, body, {"Host": "blog.example", "Content-Type": kind})
        response = connection.getresponse()
        page = response.read().decode()
    assert response.status == 200, f"{path}: {response.status} {page[:200]}"
    return page


def call(machine: Booted, method: str, *arguments: Any) -> Any:
    request = xmlrpc.client.dumps((1, USER, PASSWORD, *arguments), method)
    return xmlrpc.client.loads(fetch(machine, "/xmlrpc.php", request))[0][0]


@dataclass
class Traffic:
    """Readers and authors, who never retry."""

    done: threading.Event = field(default_factory=threading.Event)
    seconds: list[float] = field(default_factory=list)
    drafts: list[str] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)

    def visit(self, machine: Booted, writes: bool) -> None:
        while not self.done.wait(0.4):
            began = time.monotonic()
            try:
                if writes:
                    self.drafts.append(call(machine, "wp.newPost", {"post_title": "A draft"}))
                else:
                    page = fetch(machine, "/")
                    assert TITLE in page and "</html>" in page, page[-200:]
            except Exception as error:
                self.failures.append(f"{'POST' if writes else 'GET'} at {machine.host_name}: {error!r}")
                phase(self.failures[-1])
            self.seconds.append(time.monotonic() - began)


def deploy(machine: Booted, release: int) -> dict[str, str]:
    """Returns what has happened to each service."""
    output = machine.run(f"cd blog && RELEASE={release} synod deploy --min-healthy-time 1s --output json")
    return {step["service"]: step["action"] for step in json.loads(output.splitlines()[0])["services"]}


def install(machine: Booted) -> None:
    shutil.copytree(Path(images.__file__).with_name("projects") / "blog", machine.root / "root/blog")
    deploy(machine, 0)
    wait_for("the installer", lambda: fetch(machine, "/wp-admin/install.php"), 120)
    form = {"weblog_title": TITLE, "user_name": USER, "admin_email": "ann@blog.example", "blog_public": "0"}
    form |= {"admin_password": PASSWORD, "admin_password2": PASSWORD}
    page = fetch(machine, "/wp-admin/install.php?step=2", urlencode(form), "application/x-www-form-urlencoded")
    assert "Success!" in page, page


def test() -> None:
    # One balancer is on the instance's machine, and the other is not.
    with machines("a", "b") as (a, b):
        registry, traffic = found(a, b), Traffic()
        phase("installing")
        for image in IMAGES:
            images.push(image, registry)
        install(a)
        with ThreadPoolExecutor(4) as pool:
            pool.map(traffic.visit, [a, a, b, b], [False, True] * 2)
            try:
                for release in range(1, DEPLOYMENTS + 1):
                    actions = deploy(a, release)
                    assert actions == {"db": "unchanged", "wordpress": "update"}, actions
                    phase(f"deployment {release}: {len(traffic.failures)} of {len(traffic.seconds)} requests have failed")
            finally:
                traffic.done.set()
        phase(f"{len(traffic.seconds)} requests, with {len(traffic.drafts)} drafts; the slowest took {max(traffic.seconds):.1f} s")
        assert not traffic.failures, traffic.failures[:10]
        assert int(a.run("synod exec -T blog/wordpress printenv RELEASE")) == DEPLOYMENTS
        stored = call(a, "wp.getPosts", {"post_status": "draft", "number": 100_000}, ["post_id"])
        assert sorted(post["post_id"] for post in stored) == sorted(traffic.drafts), "a POST was lost or repeated"


for recipe in IMAGES:
    images.build(recipe)
main(test)
