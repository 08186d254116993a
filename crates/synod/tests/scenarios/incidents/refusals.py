"""scenarios.incidents.refusals SYNOD PEERS [CASE...]: a route's settings hold for every spelling, and are named when they refuse."""

import http.client
import itertools
import json
import signal
import socket
import subprocess
from contextlib import closing
from pathlib import Path

from scenarios.harness.base import SYNOD, main, packaged, start, start_cluster, synod, wait_for
from scenarios.harness.cases import run_cases
from scenarios.harness.users import enable_passwords
from scenarios.incidents.site import deploy_site

BALANCERS: list[subprocess.Popen[bytes]] = []
NGINX = """user root; daemon off; master_process off; pid nginx.pid; events {}
http {
    access_log off; client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
    server { listen 127.0.0.1:8090; location ~ ^/login(/|$) { return 429; } location / { return 200; } }
}"""


def status(host: str, path: str = "/page", port: int = 80) -> int:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=10)) as connection:
        connection.request("GET", path, headers={"Host": host, "Cookie": "seen=1", "Authorization": "Basic YTpi"})
        return connection.getresponse().status


def spellings() -> None:
    Path("nginx.conf").write_text(NGINX)
    start("nginx", packaged("nginx", "usr/sbin/nginx"), "-p", Path.cwd(), "-c", "nginx.conf", "-e", "stderr")
    wait_for("nginx", lambda: status("any", port=8090))
    synod("route", "set", "shop.example/login", "shop-web", "--rate-limit=1/h")
    wait_for("the limit", lambda: status("shop.example", "/login") == 429)

    segments = ("login", "%6cogin", "%256cogin", "", ".", "..", "%2e%2E")
    for parts in itertools.product(segments, repeat=3):
        for separator in ("/", "%2F"):
            path = "/" + separator.join(parts)
            assert status("shop.example", path) == status("shop.example", path, 8090), path


def verdicts() -> None:
    synod("route", "set", "shop.example", "shop-web", "--rate-limit=10/h")
    deploy_site("blog")
    synod("route", "set", "blog.example", "blog-web", "--basic-auth=ann:$2b$04$" + "." * 53, "--rate-limit=5/s")

    def explained() -> str | None:
        for host in ("shop.example", "blog.example") * 10:
            status(host)
        text = synod("explain", "--output=json", check=False)
        return text if "refused by the rate limit 10/h" in text and "the password of the route blog.example" in text else None

    [incident] = [found for found in json.loads(wait_for("the verdict", explained, 90))["incidents"] if "-web" in str(found["node"])]
    assert incident["node"] == "shop-web" and "root set it" in str(incident), incident
    synod("route", "set", "shop.example", "shop-web", "--unset", "rate-limit")


def maintenance() -> None:
    synod("route", "set", "tcp:8091", "shop-web")
    wait_for("the port", lambda: status("any", port=8091) == 200)

    BALANCERS[0].send_signal(signal.SIGSTOP)
    command = start("maintenance", SYNOD, "route", "maintenance", "on", "shop-web")
    wait_for("the stored change", lambda: "in maintenance" in synod("route", "list"))
    is_waiting = command.poll() is None
    BALANCERS[0].send_signal(signal.SIGCONT)
    assert is_waiting and command.wait() == 0

    assert status("shop.example") == 503
    with socket.create_connection(("127.0.0.1", 8091), timeout=10) as connection:
        assert connection.recv(1) == b""

    synod("route", "maintenance", "off", "shop-web")
    assert status("shop.example") == status("any", port=8091) == 200


def test() -> None:
    start_cluster(1, "--jobs")
    enable_passwords()
    BALANCERS.append(start("balancer", SYNOD, "proxy", "--public-listen=127.0.0.1:80"))
    deploy_site("shop")
    wait_for("the site", lambda: status("shop.example") == 200)
    run_cases(maintenance, verdicts, spellings)


if __name__ == "__main__":
    main(test)
