"""settings.py SYNOD PEERS [CASE...]: hooks, subpaths, logging, name resolution and restarts work as under Docker Compose."""

## needs: nft peers/deb/busybox-static peers/deb/runc
## test: hooks_subpaths_logging_and_restarts_work_as_under_docker_compose

import json
import socket
import sys
from pathlib import Path

from scenarios.harness.base import get, key_pair, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, Service, after, box, check, push_box, serve
from scenarios.harness.cases import attempt, run_cases

#: An address of the machine that its containers can reach.
MACHINE = "198.18.0.100"
#: Answers every query with 192.0.2.7.
NAME_SERVER = f"""
import socket
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(("{MACHINE}", 53))
while True:
    query, client = server.recvfrom(512)
    question = query[12 : query.index(0, 12) + 5]
    record = bytes.fromhex("c00c 0001 0001 0000003c 0004 c0000207") if question[-3] == 1 else b""
    server.sendto(query[:2] + bytes([0x81, 0x80, 0, 1, 0, bool(record), 0, 0, 0, 0]) + question + record, client)
"""


def deploy(name: str, services: dict[str, Service], **top: object) -> tuple[bool, str]:
    services = {key: {"image": "box:1", "pull_policy": "never"} | one for key, one in services.items()}
    Path(f"{name}.yaml").write_text(json.dumps({"name": name, "services": services, **top}))
    return attempt("deploy", f"{name}.yaml", "--min-healthy-time=1s")


def deployed(name: str, services: dict[str, Service], **top: object) -> str:
    is_deployed, said = deploy(name, services, **top)
    assert is_deployed, said
    return said


def inside(service: str, script: str) -> str:
    return synod("exec", "-T", service, "sh", "-c", script, input="").strip()


def hook(script: str, **settings: object) -> Service:
    return {"command": box(script)["command"]} | settings


def journal(name: str) -> tuple[Path, str]:
    """Returns a file of the machine, and the mount by which a container appends to it as /out/log."""
    directory = Path("/run", name)
    directory.mkdir()
    (directory / "log").touch()
    (directory / "log").chmod(0o666)
    return directory / "log", f"{directory}:/out"


def hooks() -> None:
    log, mount = journal("hooks")
    first = hook("sleep 2; echo $(id -u) $PWD $OWN $ADDED >>/out/log", user="0", working_dir="/bin", environment={"ADDED": "b"})
    daemon = hook("sleep 800 & echo $(id -u) >>/out/log; echo said by a hook")
    script = "trap 'echo signal >>/out/log; exit 0' TERM; sleep 900 & wait"
    stop = hook("sleep 3; echo pre_stop >>/out/log")
    web = box(script, mount, user="70", environment={"OWN": "a"}, post_start=[first, daemon], pre_stop=[stop], stop_grace_period="2s")
    deployed("hooks", {"web": web, "next": box(f"echo next >>/out/log; {IDLE}", mount, depends_on=["web"])})
    assert log.read_text().splitlines() == ["0 /bin a b", "70", "next"], log.read_text()
    assert "sleep 800" in inside("hooks/web", "ps") and "said by a hook" in synod("logs", "hooks/web")

    log.write_text("")
    assert synod("run", "-T", "hooks/web", "sh", "-c", "sleep 4; echo ran", input="").strip() == "ran"
    synod("stop", "hooks/web")
    wait_for("the signal", lambda: "signal" in log.read_text())
    assert log.read_text().splitlines() == ["0 /bin a b", "70", "pre_stop", "signal"], log.read_text()


def failing_hooks() -> None:
    log, mount = journal("failing")
    broken = [hook("echo no such table; exit 3"), hook("echo second >>/out/log")]
    is_deployed, said = deploy("failing", {"web": box(IDLE, mount, post_start=broken, restart="no")})
    assert not is_deployed and "no such table" in said and "post_start hook 1 (sh) failed with exit code 3" in said, said
    assert not log.read_text()

    deployed("failing", {"web": box(IDLE, tty=True, post_start=[hook("true")], pre_stop=[{"command": ["absent"]}])})
    synod("stop", "failing/web")
    wait_for("the hook's error", lambda: "pre_stop hook 1 (absent)" in synod("logs", "failing/web"))


def subpaths() -> None:
    def part(subpath: str, target: str, **settings: object) -> dict[str, object]:
        return {"type": "volume", "source": "data", "target": target, "volume": {"subpath": subpath}} | settings

    def services(*mounts: dict[str, object]) -> dict[str, Service]:
        prepare = box("mkdir -p /all/site /all/bin; echo a >/all/file; ln -sfn /run /all/out", "data:/all")
        web = box(IDLE, depends_on=after(prepare="completed_successfully")) | {"volumes": list(mounts)}
        return {"prepare": prepare, "web": web, "all": box(IDLE, "data:/all")}

    mounts = part("site", "/www"), part("./file", "/etc/file", read_only=True), part("bin", "/bin")
    deployed("parts", services(*mounts), volumes={"data": {}})
    assert inside("parts/web", "echo page >/www/index; ls /www; cat /etc/file; echo b >/etc/file || echo kept").split() == ["index", "a", "kept"]
    synod("restart", "parts/web")
    assert inside("parts/all", "cat /all/site/index; ls /all/bin/busybox").split() == ["page", "/all/bin/busybox"]

    for subpath, wanted in [("../data", "relative path inside"), ("absent", "has no absent"), ("out", "leads out of the volume")]:
        is_deployed, said = deploy("parts", services(part(subpath, "/www")), volumes={"data": {}})
        assert not is_deployed and wanted in said, said


def discarded_output() -> None:
    # The output is in no command, so the search finds only what was stored of it.
    speak = "echo error: card $((4000+242))-secret; echo error: card $((4000+242))-secret >&2"
    quiet = {"logging": {"driver": "none"}}
    services = {"plain": box(f"{speak}; yes | head -c 999999; {IDLE}", post_start=[hook(speak)]), "tty": box(f"{speak}; {IDLE}", tty=True)}
    services["crash"] = box(f"{speak}; exit 1", restart="on-failure:1")
    is_deployed, said = deploy("quiet", {name: one | quiet for name, one in services.items()})
    assert not is_deployed and "logging driver is none" in said, said

    for command in (["logs", "quiet"], ["errors", "quiet"], ["job", "logs", "quiet-plain"]):
        said += (answer := attempt(*command)[1])
        assert "logging: { driver: none }" in answer, answer
    said += attempt("explain")[1] + attempt("job", "status", "quiet-crash")[1] + synod("get", "--prefix", "synod/job/", errors="replace")
    assert "4242-secret" not in said, said
    assert not (stored := run("grep", "-rlsF", "--devices=skip", "4242-secret", ".", check=False)), stored


def scripts() -> None:
    log, mount = journal("scripts")
    Path("raw.env").write_text('NAME="$cript" #\n')
    script = box('echo "$NAME" >>/out/log; sleep 3; exit 1', mount, env_file=[{"path": "raw.env", "format": "raw"}])
    # Its second run ends before it listens, as when its database is down.
    server = box(f"echo server >>/out/log; test $(grep -c server /out/log) = 2 && exit 1; httpd -p 80; sleep 2; test $(grep -c server /out/log) = 1 && exit 1; {IDLE}", mount)
    deploy("scripts", {"script": script, "server": server})

    wait_for("the server's third run", lambda: log.read_text().count("server") == 3)
    wait_for("the script's end", lambda: "failed" in synod("ps", "scripts/script"))
    assert log.read_text().count('"$cript" #') == 1, log.read_text()


def finished_script() -> None:
    """A service without `restart` may be stored as `on-failure`."""
    log, mount = journal("finished")
    seed = box("echo run >>/out/log", mount)
    deployed("finished", {"seed": seed | {"restart": "on-failure"}})
    deployed("finished", {"seed": seed})
    assert log.read_text() == "run\n", log.read_text()

    is_deployed, said = deploy("finished", {"seed": box("echo new >>/out/log; exit 1", mount)})
    assert not is_deployed and "runs only once" in said, said
    assert log.read_text().split() == ["run", "new"], log.read_text()


def names() -> None:
    start("names", sys.executable, "-c", NAME_SERVER)
    own = {"dns": MACHINE, "dns_search": "corp.test", "hostname": "mail", "domainname": "corp.test", "extra_hosts": ["here:host-gateway"]}
    services = {"web": box(serve("/www"), healthcheck=check("true")) | own, "db": box(serve("/"))}
    services["host"] = box(IDLE, network_mode="host", extra_hosts=["pinned:192.0.2.8"])
    services["apart"] = box(IDLE, network_mode="bridge")
    deployed("names", services)

    assert "192.0.2.7" in inside("names/web", "nslookup -type=a wiki.corp.test")
    assert inside("names/web", "hostname -f; wget -qO- db/etc/hostname").split() == ["mail.corp.test", "names-db-0"]
    files = inside("names/web", "cat /etc/hosts /etc/resolv.conf")
    assert f"{MACHINE} here" in files and "search corp.test" in files, files
    assert "192.0.2.8 pinned" in inside("names/host", "cat /etc/hosts")

    address = inside("names/db", "hostname -i")
    assert inside("names/apart", f"timeout 3 wget -qO- {address}/etc/hostname || echo refused") == "refused"


def ports_and_limits() -> None:
    web = box(f"mkdir /www; echo page >/www/index.html; {serve('/www')}", ports=["0.0.0.0:8081:80", "8082:80"], cpu_quota=50_000)
    deployed("ports", {"web": web})
    assert get("127.0.0.1:8081", "/") == get("[::1]:8082", "/") == "page\n"
    with socket.socket(socket.AF_INET6) as client:
        assert client.connect_ex(("::1", 8081)) != 0

    machine = min(int(Path("/proc/sys/kernel", name).read_text()) for name in ("pid_max", "threads-max"))
    limits = inside("ports/web", "cd /sys/fs/cgroup; cat pids.max || cat pids/pids.max; cat cpu.max || cat cpu/cpu.cfs_quota_us")
    assert limits.split()[:2] == [str(max(machine // 2, 4096)), "50000"], limits


def test() -> None:
    run("ip", "link", "add", "lan", "up", "type", "bridge")
    run("ip", "address", "add", f"{MACHINE}/24", "dev", "lan")
    run("ip", "route", "add", "default", "dev", "lan")
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB")
    push_box(f"{machine.address}:9000", key_pair())
    run_cases(hooks, failing_hooks, subpaths, discarded_output, scripts, finished_script, names, ports_and_limits)


main(test)
