"""scenarios.incidents.refusals SYNOD PEERS [CASE...]: a route's settings hold for every spelling, and are named when they refuse."""

## needs: peers/deb/nginx
## test: settings_of_routes_hold_for_every_spelling_and_are_named

import http.client
import itertools
import json
import signal
import socket
import subprocess
import time
from contextlib import closing
from pathlib import Path

from scenarios.harness.base import SYNOD, main, packaged, start, start_cluster, synod, wait_for
from scenarios.harness.cases import attempt, run_cases
from scenarios.harness.users import add_team, enable_passwords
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


def explain_until(words: str, host: str, path: str = "/page") -> str:
    """Visits a page until the diagnosis has these words, and returns the diagnosis."""

    def explained() -> str:
        for _ in range(10):
            status(host, path)
        text = synod("explain", "--output=json", check=False)
        assert words in text, text
        return text

    return wait_for(words, explained, 120)


def open_site(name: str, *options: str) -> None:
    deploy_site(name, *options)
    wait_for("the site", lambda: status(f"{name}.example") == 200)


def maintenance_is_no_error() -> None:
    open_site("wiki")
    synod("route", "maintenance", "on", "wiki-web")

    text = explain_until("the maintenance of the route wiki.example has refused", "wiki.example")
    assert "root set it" in text and "wiki-web" not in str(json.loads(text)["incidents"]), text
    assert "status 503" not in text and "with 503" not in text, text
    synod("route", "maintenance", "off", "wiki-web")


def backup_before_exception() -> None:
    open_site("till", "--volume=till_data", "--env=SYNOD_BACKUP_DUMP=echo rows")
    Path("backups").mkdir()
    synod("backup", "key", "backup.key")
    synod("backup", "create", "--to=backups", "--key-file=backup.key")

    # The start of an incident is known only roughly, and a later command is not listed.
    for _ in range(150):
        assert status("till.example", "/order") == 200
        time.sleep(0.2)

    Path("till.broken").touch()
    text = explain_until("was started by Synod, for a backup", "till.example", "/order")
    assert "was started by root" not in text, text
    Path("till.broken").unlink()


def masked_access_log() -> None:
    open_site("mail", "--env=API_TOKEN=opensesame")
    viewer = add_team("viewer")
    synod("role", "grant-application", "viewer", "mail", "--read-only")
    status("mail.example", "/hook/opensesame")

    def logged() -> str:
        # `synod mcp` runs its commands with this variable.
        _, said = attempt("logs", "--access", "mail/web", viewer, SYNOD_MASKED="1")
        assert "/hook/" in said, said
        return said

    said = wait_for("the request", logged, 90)
    assert "/hook/***" in said and "is_masked" not in said, said


def test() -> None:
    start_cluster(1, "--jobs")
    enable_passwords()
    BALANCERS.append(start("balancer", SYNOD, "proxy", "--public-listen=127.0.0.1:80"))
    deploy_site("shop")
    wait_for("the site", lambda: status("shop.example") == 200)
    run_cases(maintenance, verdicts, spellings, maintenance_is_no_error, masked_access_log, backup_before_exception)


if __name__ == "__main__":
    main(test)
