"""scenarios.incidents.probes SYNOD PEERS: at night, a release redirects a site to itself, and all balancers stop."""

## needs: openssl
## test: site_that_fails_without_visitors_reaches_the_chat

import json
import subprocess
import time
from typing import Any

from scenarios.harness.base import SYNOD, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.cases import attempt, paste
from scenarios.incidents.site import Chat, deploy_site

#: The time within which an outage must reach the chat.
NOTICE_SECONDS = 90


def start_balancer(number: int, *options: str) -> subprocess.Popen[bytes]:
    ports = {"listen": 8080, "public-listen": 80, "pages": 8404, "dns": 8600}
    return start(f"balancer{number}", SYNOD, "proxy", *(f"--{flag}=127.0.0.{number}:{port}" for flag, port in ports.items()), *options)


def diagnosis() -> Any:
    return json.loads(synod("explain", "--output=json"))


def failures() -> dict[str, str]:
    return {one["node"]: " ".join(one["evidence"]) for one in diagnosis()["incidents"] if one["cause"] == "site fails"}


def wait_until_probed(routes: str, balancers: int) -> None:
    def is_probed() -> bool:
        now = diagnosis()
        assert not failures() and now["coverage"][0].startswith(f"Probed {routes} "), now
        return bool(now["coverage"][0].count(":80)") == balancers)

    wait_for("the probes", is_probed, 60)
    print(synod("explain"))


def check_certificates_and_settings() -> None:
    subject = ["-subj", "/CN=shop.example", "-addext", "subjectAltName=DNS:shop.example"]
    run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", "key.pem", "-out", "cert.pem", *subject)
    start_balancer(3, "--tls-cert=cert.pem", "--tls-key=key.pem", "--proxy-protocol")
    found = wait_for("the wrong certificate", failures)
    assert list(found) == ["blog-web"] and "certificate for another host" in found["blog-web"], found
    synod("route", "set", "blog.example", "blog-web", "--probe=off")
    wait_until_probed("1 route", 1)
    assert "1 route without a probe" in synod("explain") and "probe: off" in synod("route", "list")

    assert not attempt("route", "set", "shop.example", "shop-web", "--probe=order")[0]
    run("touch", "shop.broken")
    synod("route", "set", "shop.example", "shop-web", "--probe=/order")
    assert "https://shop.example/order gets the status 500" in wait_for("the other path", failures)["shop-web"]
    synod("stop", "shop")
    wait_for("a stopped site not to count", lambda: not failures())


def test() -> None:
    start_cluster(1, "--jobs", "--job-offer=cores=4,memory=4GiB", is_apart=True)
    chat = Chat()
    chat.add("ops")
    for application in ("shop", "blog"):
        deploy_site(application)
    wait_for("the lack of evidence", lambda: "Not checked: 2 routes" in synod("explain"))
    assert "All is well" not in synod("explain")
    balancers = [start_balancer(1), start_balancer(2, "--https-listen=127.0.0.2:443", "--acme-directory=https://127.0.0.1:1/")]
    wait_until_probed("2 routes", 2)

    deploy_site("blog", "--env=LOOP=1", "--detach")
    message = chat.wait("job/blog-web", "in a loop", NOTICE_SECONDS)
    assert "All is well" not in synod("explain") and "blog" not in synod("query", "synod_service_requests_total > 0")
    assert paste(message.text, "rollback") == 1
    wait_until_probed("2 routes", 2)
    chat.wait("job/blog-web", "Resolved", 60)

    stopped = time.monotonic()
    for balancer in balancers:
        balancer.kill()
    chat.wait("balancer down/", "No load balancer serves", NOTICE_SECONDS)
    print(f"the outage reached the chat after {time.monotonic() - stopped:.0f} s")
    check_certificates_and_settings()
    chat.wait("balancer down/", "Resolved", 60)
    assert [len(chat.about(subject)) for subject in ("job/blog-web", "balancer down/")] == [2, 2], chat.about("")


main(test)
