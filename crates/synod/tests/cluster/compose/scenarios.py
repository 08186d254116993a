"""scenarios.py SYNOD PEERS NAME: plays the scenario NAME under Docker and under Synod."""

import sys
from collections.abc import Iterator

from harness import wait_for
from judge import Site, judge


def order(site: Site) -> Iterator[object]:
    yield site.request("/")
    yield site.request("/orders/1")
    yield site.request("/orders", b"")
    wait_for("the worker", lambda: site.request("/orders/1") == (200, b"shipped"))
    yield wait_for("the provider's booking", site.shipments)
    yield site.request("/")


def upload(site: Site) -> Iterator[object]:
    photo = bytes(range(256)) * 8192
    yield site.request("/uploads/photo.jpg", photo)
    site.deploy(RELEASE="2")
    wait_for("the new release", lambda: b"release 2" in site.request("/")[1])
    assert site.request("/uploads/photo.jpg") == (200, photo)
    site.down()
    site.deploy()
    assert site.request("/uploads/photo.jpg") == (200, photo)
    yield site.exec("web", "stat -c '%n %U:%G %a %s' /uploads/*")


def memory_limit(site: Site) -> Iterator[object]:
    # Runtimes read these files to size themselves: the first on cgroup v2, the second on v1.
    script = "cd /sys/fs/cgroup; cat memory.max memory/memory.limit_in_bytes 2>/dev/null || true"
    limit = site.exec("web", script)
    assert limit == f"{512 << 20}\n", f"the container sees the limit {limit!r}"
    yield limit


judge({one.__name__: one for one in (order, upload, memory_limit)}[sys.argv[3]])
