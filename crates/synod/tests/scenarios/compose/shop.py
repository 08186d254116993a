"""shop.py SYNOD PEERS NAME: plays the scenario NAME under Docker and under Synod."""

## needs: iptables nft peers/compose-env/bin/docker-compose peers/deb/containerd peers/deb/docker.io peers/deb/runc
## test: reference_application_ships_an_order_as_under_docker order
## test: reference_application_keeps_an_upload_as_under_docker upload
## test: reference_application_sees_its_limits_and_names_as_under_docker limits

import sys
from collections.abc import Iterator

from scenarios.harness.base import wait_for
from scenarios.harness.judge import Site, judge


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
    assert site.request("/media/photo.jpg") == (200, photo), "nginx does not see web's volume"
    yield site.exec("web", "stat -c '%n %U:%G %a %s' /uploads/*")


def limits(site: Site) -> Iterator[object]:
    # Runtimes read these files to size themselves: the first on cgroup v2, the second on v1.
    for files, wanted in [
        ("memory.max memory/memory.limit_in_bytes", 512 << 20),
        ("cpu.max cpu/cpu.cfs_quota_us", 150_000),
        ("pids.max pids/pids.max", 200),
    ]:
        limit = site.exec("web", f"cd /sys/fs/cgroup; cat {files} 2>/dev/null || true")
        assert limit.split()[:1] == [str(wanted)], f"{files}: the container sees {limit!r}"
        yield limit
    buffers = site.exec("db", "psql -U postgres -Atc 'SHOW shared_buffers'")
    assert buffers == "192MB\n", buffers
    yield from names(site)


def names(site: Site) -> Iterator[object]:
    yield site.exec("web", "grep ^nameserver /etc/resolv.conf")
    # nginx's resolver does not read /etc/hosts.
    assert site.request("/resolved/up") == site.request("/up")
    yield site.request("/resolved/up")
    for query in ("-type=a db", "-type=aaaa db", "-type=a DB", "-type=a absent"):
        yield query, site.exec("web", f"nslookup {query} 127.0.0.11 | grep -c ^Name: || true")


judge({one.__name__: one for one in (order, upload, limits)}[sys.argv[3]])
