"""A cluster that was set up by hand encrypts calls too, and its relays refuse clear text from other machines."""

## needs: nft peers/deb/busybox-static peers/deb/runc
## test: relays_of_a_manual_cluster_accept_no_clear_text

import hmac
import json
import re
import socket
from pathlib import Path

from scenarios.harness.base import SCALE, SYNOD, get, key_pair, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import box, push_box, serve
from scenarios.harness.capture import Capture
from scenarios.harness.unserved import unserved

PAGE = "marker-of-the-page"


def call_in_clear_text(host: str, port: int, key: str) -> bool:
    try:
        with socket.create_connection((host, port), 10 * SCALE) as stream:
            stream.sendall(key.encode() + (80).to_bytes(2, "big") + b"GET / HTTP/1.0\r\n\r\n")
            return PAGE.encode() in stream.makefile("rb").read()
    except ConnectionResetError:
        return False


def test() -> None:
    first, second = start_cluster(2, "--jobs", is_apart=True)
    push_box(f"{first.address}:9000", key_pair())
    placement = {"constraints": ["node.hostname == n1"]}
    web = box(f"echo {PAGE} >/index.html; {serve('/')}", image="box:1", pull_policy="never")
    web["deploy"] = {"placement": placement, "update_config": {"monitor": "1s"}}
    web["x-synod"] = {"hosts": ["shop.example"], "port": 80}
    Path("compose.yaml").write_text(json.dumps({"name": "shop", "services": {"web": web}}))
    unserved("deploy", "compose.yaml")
    record = json.loads(synod("get", "synod/service/shop-web/", "--prefix", "--print-value-only"))

    # Without WireGuard's port, calls take the relays.
    run(*first.enter, "nft", "table ip test { chain input { type filter hook input priority 0; udp dport 2380 drop; }; }")
    wait_for("the fallback", lambda: synod("network").count("cannot reach") == 2, 60)
    capture = Capture()
    start("proxy", *second.enter, SYNOD, "proxy")
    fetch = f"wget -qO- http://web/ | grep -c {PAGE[:6]}"
    assert synod("job", "run", "--like=shop-web", "--where=node=n2", "--command", "sh", "-c", fetch) == "1\n"
    curl = [*second.enter, "curl", "--silent", "--fail", "http://127.0.0.1:8080/shop-web/"]
    assert PAGE in wait_for("the balancer", lambda: run(*curl))
    capture.stop()
    ((port, relay_id),) = re.findall(r"synod-relay=(\d+)/(\w+)", " ".join(record["tags"]))
    secret = get(f"{first.address}:2379", "/synod/job/relay-secret")
    key = hmac.new(secret.encode(), relay_id.encode(), "sha256").hexdigest()[:32]
    assert (second.address, (first.address, int(port))) in capture.servers(is_tls=True)
    assert not capture.has(f"\r\n{PAGE}") and not capture.has(key)
    assert not call_in_clear_text(first.address, int(port), key)


main(test)
