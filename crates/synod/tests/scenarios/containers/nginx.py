"""nginx.py SYNOD PEERS [OLD]: nginx resolves three replicas once, and loses no request while they change.

With OLD, the cluster begins with that binary, and is upgraded under the same traffic.
"""

## needs: nft peers/deb/busybox-static peers/deb/nginx peers/deb/runc
## test: nginx_loses_no_request_while_its_replicas_change
## test: nginx_loses_no_request_in_an_upgrade_from_the_previous_version $SYNOD_PREVIOUS
##   needs: $SYNOD_PREVIOUS

import contextlib
import http.client
import json
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from scenarios.harness.base import SYNOD, Machine, key_pair, main, packaged, start_cluster, synod, wait_for
from scenarios.harness.boxes import box, check, push_box, serve
from scenarios.harness.sockets import namespace_of, socket_in

OLD = Path(sys.argv[3]).resolve() if sys.argv[3:] else None
BOX = {"image": "box:1", "pull_policy": "never", "restart": "always"}
#: It tries no second address, so that each wrong one shows.
NGINX = """
mkdir -p /etc /tmp
echo root:x:0:0::/:/bin/sh >/etc/passwd
echo root:x:0: >/etc/group
cat >/conf <<END
user root; daemon off; pid /pid; events {}
http {
    access_log off; client_body_temp_path /tmp/1; proxy_temp_path /tmp/2; fastcgi_temp_path /tmp/3; uwsgi_temp_path /tmp/4; scgi_temp_path /tmp/5;
    server { listen 80; location / { proxy_pass http://web; proxy_next_upstream off; } }
}
END
exec nginx -e stderr -c /conf
"""
#: Only the first replica is ready at once. The others listen meanwhile, but have no page.
WEB = f'(test $SYNOD_TASK = 0 || sleep 5; echo "$VERSION/$SYNOD_TASK" >/page) & {serve("/")}'


def deploy(version: int, replicas: int = 3, **settings: object) -> None:
    web = box(WEB, environment={"VERSION": version}, healthcheck=check("test -e /page"), deploy={"replicas": replicas} | settings)
    proxy = box(NGINX, depends_on=["web"], deploy={"placement": {"constraints": ["node.hostname == n1"]}})
    Path("compose.yaml").write_text(json.dumps({"name": "site", "services": {"web": web | BOX, "proxy": proxy | BOX}}))
    synod("deploy", "--min-healthy-time=1s")


def page(namespace: str) -> str:
    connection = http.client.HTTPConnection("localhost")
    with socket_in(namespace) as connection.sock:
        connection.sock.connect(("127.0.0.1", 80))
        connection.request("GET", "/page")
        response = connection.getresponse()
        return response.read().decode().strip() if response.status == 200 else f"failed with {response.status}"


@contextlib.contextmanager
def traffic(event: str, version: int, replicas: int = 3) -> Iterator[None]:
    """No request may fail in the block. After it, at least this many replicas of the version must answer."""
    namespace = namespace_of("site-proxy")
    wait_for("the first page", lambda: "failed" not in page(namespace))
    stop = threading.Event()

    def visit() -> Counter[str]:
        pages: Counter[str] = Counter()
        while not stop.wait(0.02):
            pages[page(namespace)] += 1
        return pages

    with ThreadPoolExecutor() as threads:
        visitor = threads.submit(visit)
        try:
            yield
        finally:
            stop.set()

    during = visitor.result()
    print(f"{event}: {during.total()} requests, {dict(during)}")
    assert not any("failed" in text for text in during)

    def is_spread() -> bool:
        after = Counter(page(namespace) for _ in range(60))
        assert len(after) >= replicas and all(text.startswith(f"{version}/") for text in after), after
        print(f"  then {dict(after)}")
        return True

    # A replica on a restarted node returns after its next health check.
    wait_for("all replicas", is_spread, 15)


def upgrade(machine: Machine) -> None:
    machine.server[machine.server.index(str(OLD))] = str(SYNOD)
    machine.crash()


def upgrade_in_turn(machines: list[Machine]) -> None:
    deploy(-1)
    with traffic("the upgrade of the proxy's node", -1):
        upgrade(machines[0])

    assert "an upgrade is not finished" in synod("restart", "proxy", check=False)
    with traffic("the upgrade of the other nodes", -1):
        upgrade(machines[1])
        upgrade(machines[2])

    wait_for("the end of the upgrade", lambda: [synod("restart", "proxy")], 60)
    with traffic("a release after the upgrade", 1):
        deploy(1)


def start_together() -> None:
    with ThreadPoolExecutor() as threads:
        deployment = threads.submit(deploy, 1)
        wait_for("the first replica", lambda: synod("job", "exec", "site-proxy", "--", "nslookup", "-type=a", "web.", input="").count("10.72."), 60)
        wait_for("its health", lambda: any(json.loads(row)["state"] == "healthy" and json.loads(row)["service"] == "web" for row in synod("ps", "--output=json").splitlines()))
        with traffic("the start of the other replicas", 1):
            deployment.result()


def test() -> None:
    machines = start_cluster(3, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True, has_ids=True, program=OLD or SYNOD)
    push_box(f"{machines[0].address}:9000", key_pair(), program=packaged("nginx", "usr/sbin/nginx"))

    if OLD:
        upgrade_in_turn(machines)
    else:
        start_together()

    with traffic("a release that starts first", 2):
        deploy(2, update_config={"order": "start-first"})
    with traffic("a release that stops first", 3):
        deploy(3, update_config={"order": "stop-first"})
    with traffic("a move of two replicas", 3):
        deploy(3, placement={"constraints": ["node.hostname == n3"]})
    with traffic("two more replicas", 3):
        deploy(3, 5, placement={"constraints": ["node.hostname == n3"]})
    with traffic("a reload of nginx", 3, replicas=5):
        synod("job", "exec", "site-proxy", "--", "kill", "-HUP", "1", input="")


main(test)
