"""Three applications give the same answers under Docker and on three Synod machines, where they
then survive an update and the loss of a machine.

Their images are in a real registry that needs a login, from which Synod pulls them.
"""

## needs: /usr/lib/postgresql iptables nft peers/compose-env/bin/docker-compose peers/deb/docker-registry peers/deb/docker.io peers/deb/pebble peers/deb/redis-tools
## test: applications_answer_as_under_docker_and_survive_faults

import json
import os
import shutil
import socket
import sys
from functools import partial
from pathlib import Path

from scenarios.harness.base import (
    COMPOSE,
    SYNOD,
    build_image,
    get,
    main,
    packaged,
    run,
    start,
    start_cluster,
    start_docker,
    synod,
    wait_for,
)

PORTS = {"visits": 8001, "layers": 8002, "settings": 8003}
REGISTRY = "127.0.0.1:5000"
# The bcrypt hash of "secret".
USERS = "ann:$2b$04$FwFnmbNa0Tq6ggopiK1HsexrYeAiDSIr3NZ9/sysQMwe6PAmsv.8a"


def fill_registry() -> None:
    Path("users").write_text(USERS)
    settings = {
        "version": "0.1",
        "storage": {"filesystem": {"rootdirectory": str(Path("registry").resolve())}},
        "http": {"addr": REGISTRY},
        "auth": {"htpasswd": {"realm": "test", "path": "users"}},
    }
    Path("registry.yml").write_text(json.dumps(settings))
    start(
        "registry", packaged("docker-registry", "usr/bin/docker-registry"), "serve", "registry.yml"
    )
    login = ["login", "--username=ann", "--password-stdin", REGISTRY]
    wait_for("the registry", lambda: run("docker", *login, input="secret"))

    defaults = "COPY root/etc /usr/share/defaults\nCOPY root/etc /usr/share/other\n"
    build_image(f"{REGISTRY}/busybox:1", {}, defaults)
    redis = {"bin/redis-server": packaged("redis-tools", "usr/bin/redis-check-rdb")}
    build_image(f"{REGISTRY}/redis:7", redis)
    build_image(f"{REGISTRY}/dns:1", {"bin/dns": packaged("pebble", "usr/bin/pebble-challtestsrv")})
    home = max(Path("/usr/lib/postgresql").iterdir())
    names = [
        "bin/postgres",
        "bin/initdb",
        "bin/pg_isready",
        "lib/plpgsql.so",
        "lib/dict_snowball.so",
    ]
    files = [*(home / name for name in names), Path("/usr/share/postgresql") / home.name]
    lines = f"ENV PATH=/bin:{home}/bin PGDATA=/var/lib/postgresql/data\nSTOPSIGNAL SIGINT\n"
    postgres = {str(file): file for file in files} | {"entrypoint": Path(__file__).with_name("postgres.sh")}
    build_image(f"{REGISTRY}/postgres:15", postgres, lines + 'ENTRYPOINT ["/entrypoint"]\n')
    for image in ("busybox:1", "redis:7", "dns:1", "postgres:15"):
        run("docker", "push", f"{REGISTRY}/{image}")


def copy_projects(side: str) -> None:
    shutil.copytree(Path(__file__).with_name("projects"), side)
    shutil.copy(Path(__file__).with_name("visit.sh"), f"{side}/visits/web")


def resolve(address: str) -> bytes:
    """Asks the DNS server of `settings` for a name, and returns the reply."""
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(2)
        client.sendto(b"id\1\0\0\1\0\0\0\0\0\0\4name\0\0\1\0\1", (address, 8053))
        return client.recv(512)


def answers_under_docker() -> dict[str, object]:
    copy_projects("under-docker")
    answers: dict[str, object] = {}
    for name, port in PORTS.items():
        project = f"under-docker/{name}"
        # The engine's own builder, since this version of Compose needs a plugin to build.
        if name == "visits":
            run("docker", "build", "--tag=visits-web", f"{project}/web")
        run(COMPOSE, "up", "--detach", "--no-build", cwd=project)
        answers[name] = wait_for(name, partial(get, f"127.0.0.1:{port}", "/cgi-bin/answer"))
        if name == "settings":
            answers["udp"] = wait_for("a datagram", partial(resolve, "127.0.0.1"))
        run(COMPOSE, "down", "--volumes", "--timeout=0", cwd=project)
    return answers


def deploy(name: str) -> str:
    """Deploys an application, and returns the services that change."""
    output = synod(
        "deploy", "compose.yaml", "--output=json", "--timeout=30", cwd=f"on-synod/{name}"
    )
    steps = json.loads(output.splitlines()[0])["services"]
    return " ".join(sorted(step["service"] for step in steps if step["action"] != "unchanged"))


def ask(name: str) -> str:
    return get("127.0.0.1:80", "/cgi-bin/answer", f"{name}.example")


def edit(path: str, old: str, new: str) -> None:
    file = Path("on-synod") / path
    file.write_text(file.read_text().replace(old, new))


def update() -> None:
    Path("on-synod/layers/site/answer").touch()
    assert [deploy(name) for name in PORTS] == ["", "", ""]
    edit("visits/web/visit.sh", "hits=%s", "hits=%s!")
    edit("layers/password.txt", "first", "second")
    edit("settings/greeting.txt", "hello", "welcome")
    edit("settings/seed/file", "planted", "planted again")
    assert [deploy(name) for name in PORTS] == ["web", "back", "prepare probe"]
    wait_for("the new image", lambda: ask("visits").endswith("!"))
    wait_for("the new secret", lambda: "the password is second" in ask("layers"))
    wait_for("the new config", lambda: ask("settings").endswith("welcome\n"))
    edit("layers/site/answer", "version 1", "version 2")
    assert deploy("layers") == "back db front"
    wait_for("the new content", lambda: "version 2" in ask("layers"))


def test() -> None:
    machines = start_cluster(3, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True)
    start("outside", *machines[0].enter, sys.executable, "-m", "http.server", "8000")
    start("proxy", SYNOD, "proxy", "--public-listen=127.0.0.1:80")
    start_docker()
    # Docker's firewall would drop the traffic between the machines.
    run("iptables", "--insert", "FORWARD", "--in-interface", "lan", "--jump", "ACCEPT")
    fill_registry()
    wanted = answers_under_docker()
    print(json.dumps(wanted, indent=1, default=str))
    assert wanted["visits"] == "hello rows=1 hits=1"
    assert "db: stays inside\nfront: no db\nfront: goes outside" in str(wanted["layers"])

    copy_projects("on-synod")
    no_login = {**os.environ, "DOCKER_CONFIG": "absent"}
    refused = synod("deploy", "compose.yaml", cwd="on-synod/layers", env=no_login, check=False)
    assert "docker login" in refused and "nothing was deployed" in refused, refused
    for name in PORTS:
        deploy(name)
        answer = wait_for(name, partial(ask, name))
        assert answer == wanted[name], f"{name}:\n{answer}"
    assert wait_for("a datagram", partial(resolve, machines[0].address)) == wanted["udp"]
    update()
    print("the updates are served")

    before = {name: wait_for(name, partial(ask, name)) for name in PORTS}
    front = synod("job", "status", "layers-front")
    next(machine for machine in machines[1:] if machine.name in front).lose()
    for name in ("layers", "settings"):
        wait_for(f"{name} after the loss", lambda: ask(name) == before[name], 90)  # noqa: B023
    rows = wait_for("visits after the loss", lambda: ask("visits").partition("rows=")[2], 90)
    assert int(rows.split()[0]) > int(before["visits"].partition("rows=")[2].split()[0])


main(test)
