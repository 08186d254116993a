"""first_run.py SYNOD PEERS [CASE...]: a newcomer's first containers on `synod up`, and the usual mistakes."""

## needs: nft peers/deb/runc
## test: example_of_the_readme_serves_with_its_commands readme
##   needs: curl iptables mmdebstrap zstd peers/compose-env/bin/docker-compose peers/deb/containerd peers/deb/docker-registry peers/deb/docker.io
## test: local_cluster_explains_what_needs_root_and_what_root_has_left without_root after_root
##   needs: peers/deb/busybox-static
## test: container_sees_its_visitors_and_has_no_unpublished_port visitors unpublished
##   needs: curl peers/deb/busybox-static
## test: port_of_synod_serves_a_container_or_is_refused_in_the_plan ports_of_up balancer_by_hand
##   needs: peers/deb/busybox-static

import contextlib
import json
import os
import re
import shlex
import shutil
import ssl
import sys
from pathlib import Path

from scenarios.harness import hub
from scenarios.harness.base import ROOT, SCALE, STOP_AT_EXIT, SYNOD, get, key_pair, main, run, start, synod, wait_for
from scenarios.harness.boxes import box, push_box, serve
from scenarios.harness.cases import attempt, run_cases
from scenarios.harness.local import local_cluster
from scenarios.harness.sockets import HERE, listen, namespace_of, socket_in, try_connect

AS_USER = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"]
PROGRAM = "target/debug/synod"
#: The variables with which `sudo` runs that user's command.
SUDO = ["env", "SUDO_UID=65534"]
#: Addresses that stand for the machine's public one, and for two visitors.
PUBLIC, VISITORS = "203.0.113.1", ["203.0.113.7", "203.0.113.8"]


def checkout(name: str) -> Path:
    """Returns an ordinary user's private directory, with the examples and the binary."""
    home = Path(name).resolve()
    home.parent.chmod(0o755)
    shutil.copytree(ROOT / "examples", home / "examples")
    run("install", "-D", SYNOD, home / PROGRAM)
    run("chown", "-R", "65534:65534", home)
    home.chmod(0o700)
    return home


def as_user(home: Path, script: str, check: bool = True) -> str:
    variables = os.environ | {"HOME": str(home), "PATH": f"{home}/target/debug:{os.defpath}"}
    return run(*AS_USER, "sh", "-ec", script, cwd=home, env=variables, check=check, timeout=300 * SCALE)


def readme() -> None:
    """Runs the README's own lines."""
    section = (ROOT / "README.md").read_text().split("## Deploy an example\n")[1].split("\n## ")[0]
    [up] = map(shlex.split, re.findall(r"^    sudo (.*)", section, re.MULTILINE))
    commands = re.findall(r"^    \$ (.*)", section, re.MULTILINE)
    [shown] = re.findall(r"^    (Hello.*)", section, re.MULTILINE)
    home = checkout("readme")
    hub.serve("counter")

    with local_cluster(*SUDO, *up, cwd=home):
        printed = as_user(home, "\n".join(commands))
        print(printed)
        assert shown in printed

    with local_cluster(*SUDO, *up, cwd=home):
        assert "number 2." in wait_for("the page after a restart", lambda: get("127.0.0.1:8000", "/"), 90)

    with local_cluster(*AS_USER, PROGRAM, "up", cwd=home):
        as_user(home, "synod put greeting hello")


def without_root() -> None:
    home = checkout("without_root")
    with local_cluster(*AS_USER, PROGRAM, "up", "--jobs", cwd=home) as log:
        said = as_user(home, "synod deploy examples/counter/compose.yaml", check=False)
        print(said)
        assert "nothing was deployed" in said and "containers need root" in said
        assert "they need root" in log.read_text()

    [advised] = set(re.findall(r"`sudo ([^`]*)`", said))
    with local_cluster(*SUDO, *shlex.split(advised), cwd=home):
        as_user(home, "synod deploy examples/counter/compose.yaml --dry-run")


def after_root() -> None:
    home = checkout("after_root")
    with local_cluster(PROGRAM, "up", cwd=home):
        pass

    shutil.copytree(home / "synod-data", home / "synod-demo")
    for command in ("up", "up --fresh", "demo"):
        said = as_user(home, f"synod {command}", check=False)
        assert "has run as root" in said and "with sudo" in said, said
    said = as_user(home, "synod server --data-dir synod-data/n1", check=False)
    assert "as the owner of its data directory" in said, said

    # Here root leaves only some files among the user's.
    own = [PROGRAM, "up", "--data-dir=own"]
    with local_cluster(*AS_USER, *own, cwd=home):
        pass
    with local_cluster(*own, "--jobs", cwd=home) as log:
        assert "another user's cluster" in log.read_text()
    assert "has run as root" in as_user(home, shlex.join(own), check=False)


def publish(port: int) -> tuple[bool, str]:
    web = box(f"mkdir /www; echo served >/www/index.html; {serve('/www')}", image="box:1", pull_policy="never", ports=[f"{port}:80"])
    Path("compose.yaml").write_text(json.dumps({"name": f"at{port}", "services": {"web": web}}))
    push_box("127.0.0.1:9000", key_pair())
    return attempt("deploy", "--min-healthy-time=1s")


def assert_serves(port: int) -> None:
    is_deployed, said = publish(port)
    assert is_deployed, said
    assert wait_for("the page", lambda: get(f"127.0.0.1:{port}", "/")) == "served\n"


def ports_of_up() -> None:
    def balancer_is_at(port: int) -> bool:
        return get(f"127.0.0.1:{port}", "/plain/compose.yaml") == Path("compose.yaml").read_text()

    with local_cluster() as log:
        server = f"exec {sys.executable} -m http.server --directory {Path.cwd()} $PORT"
        synod("deploy", "plain", "--min-healthy-time=0s", "--command", "sh", "-c", server)
        assert_serves(8080)
        assert "the balancer moves to 127.0.0.1:18080" in log.read_text()
        wait_for("the balancer", lambda: balancer_is_at(18080))

    with local_cluster() as log:
        assert "http://127.0.0.1:18080/NAME/" in log.read_text()
        wait_for("the page after a restart", lambda: get("127.0.0.1:8080", "/") == "served\n", 90)
        synod("deploy", "--down")
        wait_for("the balancer's return", lambda: balancer_is_at(8080))

        assert_serves(8404)
        is_deployed, said = publish(9000)
        assert not is_deployed and "nothing was deployed" in said and "Synod itself listens at port 9000" in said, said


def balancer_by_hand() -> None:
    with local_cluster(SYNOD, "up", "--jobs", "--proxy=off", "--data-dir=by-hand"):
        STOP_AT_EXIT.append(start("proxy", SYNOD, "proxy", "--public-listen=0.0.0.0:80"))
        wait_for("its report", lambda: synod("get", "--prefix", "synod/job/load/ports/").strip())
        assert_serves(80)

        is_deployed, said = publish(8080)
        assert not is_deployed and "nothing was deployed" in said and "port 8080 is in use on n1" in said, said


def add_addresses() -> None:
    for address in (PUBLIC, *VISITORS):
        run("ip", "address", "replace", address, "dev", "lo")


def deploy_page(name: str, **settings: object) -> None:
    """Deploys a server whose page /cgi-bin/peer names its client's address."""
    peer = "printf '#!/bin/sh\\necho; echo $REMOTE_ADDR' >/www/cgi-bin/peer; chmod +x /www/cgi-bin/peer"
    web = box(f"mkdir -p /www/cgi-bin; echo served >/www/index.html; {peer}; {serve('/www')}", image="box:1", pull_policy="never")
    Path(f"{name}.yaml").write_text(json.dumps({"name": name, "services": {"web": web | settings}}))
    push_box("127.0.0.1:9000", key_pair())
    synod("deploy", f"{name}.yaml", "--min-healthy-time=1s")


def visitors() -> None:
    """A container that publishes 80 and 443 sees its visitors' addresses, not a private one."""
    add_addresses()
    with local_cluster(SYNOD, "up", "--jobs", "--proxy=off", "--data-dir=visitors"):
        listeners = ["--public-listen=0.0.0.0:80", "--https-listen=0.0.0.0:443", "--acme-directory=https://127.0.0.1:1/"]
        balancer = start("visitors", SYNOD, "proxy", *listeners)
        STOP_AT_EXIT.append(balancer)
        wait_for("its report", lambda: synod("get", "--prefix", "synod/job/load/ports/").strip())
        deploy_page("site", ports=["80:80", "443:80"])
        for visitor in VISITORS:
            assert visitor in run("curl", "-sS", "--interface", visitor, f"{PUBLIC}/cgi-bin/peer")
        assert not any(try_connect(HERE, (PUBLIC, port)) == "none" for port in range(23000, 23010))

        deploy_page("site", ports=["80:80", "443:8443"], healthcheck={"test": ["CMD", "true"], "interval": "1s"})
        with listen(namespace_of("site-web"), ("", 8443)) as listener, socket_in(HERE) as client:
            client.bind((VISITORS[0], 0))
            client.connect((PUBLIC, 443))
            client.setblocking(False)
            tls = ssl.create_default_context().wrap_socket(client, server_hostname="site.example", do_handshake_on_connect=False)
            with tls, contextlib.suppress(ssl.SSLWantReadError):
                tls.do_handshake()
            # The balancer's probes connect too.
            wait_for("the visitor", lambda: listener.accept()[1][0] == VISITORS[0])
        balancer.terminate()
        balancer.wait()


def unpublished() -> None:
    """A service with a route has no other way in."""
    add_addresses()
    with local_cluster(SYNOD, "up", "--jobs", "--data-dir=unpublished"):
        deploy_page("inner", **{"x-synod": {"hosts": ["inner.example"], "port": 80, "allow": ["127.0.0.1"]}})
        assert run("curl", "-sS", "-H", "Host: inner.example", "127.0.0.1:8080") == "served\n"

        instance = json.loads(synod("get", "synod/service/inner-web/", "--prefix", "--print-value-only"))
        port = int(instance["address"].rsplit(":", 1)[1])
        assert try_connect(HERE, (PUBLIC, port)) == "ECONNREFUSED"
        assert "served" not in run(*AS_USER, "curl", "-sS", f"127.0.0.1:{port}", check=False)


if "readme" in (sys.argv[3:] or ["readme"]):
    hub.build("counter")
main(lambda: run_cases(readme, without_root, after_root, ports_of_up, visitors, unpublished, balancer_by_hand))
