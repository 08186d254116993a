"""everyday.py SYNOD PEERS: a team that is limited to one application lives with it for two days,
using the commands that it knows from Docker Compose. Another application runs beside it."""

## needs: nft peers/deb/busybox-static peers/deb/runc
## test: team_uses_the_everyday_commands_for_two_days

import gzip
import hashlib
import io
import json
import os
import pty
import random
import signal
import subprocess
import sys
import tarfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from scenarios.harness.base import SYNOD, TESTS, Machine, get, main, packaged, run, start, start_cluster, synod, wait_for

JOB_API, ISSUE_EXEC = "/synod/v1/job/", "/synod/job/exec-ticket"
COMPOSE_FILE = """
name: shop
x-service: &service
  image: shop/busybox:1
  pull_policy: never
  mem_reservation: 16m
  stop_grace_period: 1s
services:
  db:
    <<: *service
    command: sh -c 'echo db is up; exec sleep 3600'
    volumes: ["data:/data"]
  migrate:
    <<: *service
    command: echo migrated
    depends_on: [db]
  web:
    <<: *service
    command: sh -c 'echo release $$RELEASE; echo warming up >&2; exec httpd -f -p 80'
    environment: { RELEASE: "${RELEASE:?}" }
    ports: ["80"]
    depends_on:
      migrate: { condition: service_completed_successfully }
  report:
    <<: *service
    command: echo reported
    x-synod: { schedule: "0 0 1 1 *" }
volumes:
  data:
"""


def write_tar(files: dict[str, bytes], links: list[str]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            tar.addfile(entry, io.BytesIO(content))
        for name in links:
            entry = tarfile.TarInfo(f"bin/{name}")
            entry.type, entry.linkname = tarfile.SYMTYPE, "busybox"
            tar.addfile(entry)
    return buffer.getvalue()


def push_busybox(address: str) -> None:
    busybox = packaged("busybox-static", "bin/busybox").read_bytes()
    applets = ["sh", "echo", "sleep", "httpd", "env", "cat", "pwd", "id", "sha256sum", "wget", "tty"]
    accounts = b"root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/home/app:/bin/sh\n"
    layer = write_tar({"bin/busybox": busybox, "etc/passwd": accounts}, applets)
    config = {
        "architecture": run("dpkg", "--print-architecture").strip(),
        "os": "linux",
        "config": {"Env": ["PATH=/bin"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config", "RepoTags": ["shop/busybox:1"], "Layers": ["layer"]}]
    files = {name: json.dumps(value).encode() for name, value in [("config", config), ("manifest.json", manifest)]}
    Path("image.tar").write_bytes(write_tar(files | {"layer": gzip.compress(layer, 1)}, []))
    push = TESTS / "reference/push.py"
    run(sys.executable, push, f"{address}:9000", "image.tar", input=synod("object", "key", "-ojson"))


def refused(line: str, reason: str, code: int = 1, **options: Any) -> None:
    command = [str(SYNOD), *line.split(" ")]
    done = subprocess.run(command, input="", capture_output=True, text=True, check=False, **options)
    assert done.returncode == code and reason in done.stderr, f"{line}: {done}"


def objects(line: str, **options: Any) -> list[dict[str, Any]]:
    return [json.loads(one) for one in synod(*line.split(), "--output=json", **options).splitlines()]


def column(field: str, line: str = "ps --all", **options: Any) -> dict[str, Any]:
    return {row["name"]: row[field] for row in objects(line, **options)}


def deploy(release: str) -> None:
    synod("deploy", env=os.environ | {"RELEASE": release})


def release() -> str:
    return synod("exec", "web", "sh", "-c", "echo $RELEASE", input="").strip()


def interrupt(line: str, has_begun: str) -> None:
    """Interrupts a command as soon as `synod releases web` shows its change."""
    process = subprocess.Popen([str(SYNOD), *line.split()], stderr=subprocess.DEVNULL)
    wait_for(line, lambda: has_begun in synod("releases", "web"))
    process.send_signal(signal.SIGINT)
    assert process.wait() != 0, f"{line} reported success before it was done"


def on_terminal(*args: str) -> bytes:
    screen = bytearray()

    def read(terminal: int) -> bytes:
        chunk = os.read(terminal, 4096)
        screen.extend(chunk)
        return chunk

    assert pty.spawn([str(SYNOD), *args], read, lambda _: b"") == 0, screen
    return bytes(screen)


def check_help() -> None:
    screen = on_terminal("--help")
    assert screen.count(b"\n") <= 24 and b"rollback" in screen and b"takeover" not in screen, screen
    assert "incidents" in synod("help", "--all") == synod("--help")
    assert "takeover" in synod("help", "tool")


def look_around() -> None:
    # RELEASE is not set, so the file is invalid, but it still names the application.
    running = {"shop/db/0": "healthy", "shop/report": "scheduled", "shop/web/0": "healthy"}
    assert column("state", "ps") == running == column("state", "ps", cwd="..")
    assert column("state") == running | {"shop/migrate/0": "done"}
    assert [port["target"] for port in column("ports", "ps web")["shop/web/0"]] == [80]
    assert synod("ps", "--services").split() == ["db", "report", "web"]
    for name in ("web", "shop/web", "shop-web", "web/0", "shop/web/0"):
        assert synod("ps", "-q", name) == "shop/web/0\n" == synod("ps", "-q", name, cwd="..")

    lines = [" ".join(line.split()) for line in synod("logs").splitlines()]
    assert lines[:2] == ["db/0 | db is up", "migrate/0 | migrated"], lines
    assert sorted(lines[2:]) == ["web/0 | release 1", "web/0 | warming up"], lines
    assert synod("logs", "db", "shop/db/0", "--no-log-prefix", "--tail=all") == "db is up\n"
    assert [line["service"] for line in objects("logs -n 1")] == ["db", "migrate", "web"]
    synod("job", "trigger", "shop-report")
    assert "reported" in synod("logs", "report", "--since=1h")

    assert synod("exec", "-T", "db", "sh", "-c", "cat >/data/rows; cat /data/rows", input="3") == "3"
    shell = ["exec", "-it", "-e", "A=b c", "-w", "/data", "--index=1", "db", "--", "sh", "-c"]
    assert synod(*shell, "echo $A; pwd", input="") == "b c\n/data\n"
    assert subprocess.run([SYNOD, "exec", "web"], input=b"exit 7", check=False).returncode == 7


def make_mistakes() -> None:
    before = column("version")
    for command in ("ps", "logs", "exec", "run", "restart", "rollback", "releases", "stop", "start"):
        refused(f"{command} wbe", "it has shop/db, shop/web")
        refused(f"{command} blog/web", "not deployed, or your roles")
        refused(f"{command} blog-web", "no application or service", cwd="..")
    for line, reason in [
        ("stop shop/", "is not a name"),
        ("stop web wbe", "no service"),
        ("stop web/0", "all instances"),
        ("logs web/5", "no instance 5"),
        ("exec shop", "takes one service"),
        ("exec migrate", "no task"),
        ("rollback shop", "no earlier release"),
        ("rollback shop 9", "can only return to releases 1"),
        ("run db", "could damage its volume"),
        ("run -p 8080:80 web", "port-forward"),
        ("exec --user root web", "-u sets"),
        ("scale count 3", "web=3"),
        ("deploy web", "--service web"),
        ("cp a b", "SERVICE:PATH"),
        ("cp web:/missing .", "No such file"),
        ("cp compose.yaml web:/missing/", "no such directory"),
        ("cp compose.yaml blog/web:/", "your roles"),
        ("port-forward blog/web 80", "your roles"),
        ("secret set -p blog A=b", "permission denied"),
        ("secret remove -p blog KEY", "permission denied"),
        ("secret list -p blog", "permission denied"),
        ("rollback web", "no earlier healthy release"),
        ("scale web=2 db=0", "synod stop"),
        ("scale web=2 migrate=2", "not a long-running service"),
        ("start migrate", "runs to completion"),
        ("deploy --count 2", "name of a service"),
    ]:
        refused(line, reason)
    for line, tip in [
        ("up -d", "`synod deploy`"),
        ("down", "`synod stop`"),
        ("config", "--print-config"),
        ("ssh console", "synod exec"),
        ("proxy 5432:5432", "port-forward"),
        ("deploy --wait", "returns once"),
        ("logs -a shop", "-p NAME"),
        ("drain n1", "`synod job drain`"),
        ("service restart web", "`synod restart`"),
    ]:
        refused(line, tip, 2)
    for line, reason in [("stop", "no Compose file"), ("deploy", "no Compose file"), ("stop db", "shop/db")]:
        refused(line, reason, cwd="..")
    assert column("version") == before and "stopped" not in column("state").values()


def change_things() -> None:
    for _ in range(2):
        assert len(objects("scale web=2")[0]["nodes"]) == 2
    wait_for("its output", lambda: "web/1 | release 1" in synod("logs", "web/1"))
    assert "web/0" not in synod("logs", "--index=2", "web")
    synod("scale", "web", "1")

    follower = start("follow", SYNOD, "logs", "-f", "--tail=0", "web")
    deploy("2")
    assert release() == "2"
    history = [(one["release"], one["state"], one["changes"]) for one in objects("releases web")]
    assert history == [(2, "current", ["env"]), (1, "earlier", [])], history
    for _ in range(2):
        assert objects("rollback web 1")[0]["version"] == 3 and release() == "1"
    refused("rollback web 9", "can only return to releases")
    synod("rollback", "web")
    assert release() == "1"
    synod("rollback", "web", "2")
    assert release() == "2"

    interrupt("restart web", "deploying")
    before = column("version", "ps")
    assert [one["job"] for one in objects("restart", env=os.environ | {"RELEASE": "2"})] == ["shop-db", "shop-web"]
    assert all(column("version", "ps")[name] > before[name] for name in ("shop/db/0", "shop/web/0"))
    assert synod("logs", "migrate").count("migrated") == 1
    # A restart makes a version, but no release.
    assert column("release", "ps db") == {"shop/db/0": 1} and "\n  release 1\n" in synod("job", "status", "shop-db")

    for _ in range(2):
        assert objects("stop web") == [{"job": "shop-web", "state": "stopped"}]
    followed = Path("follow.log").read_text()
    assert follower.wait(30) == 0 and "release 2" in followed and "db is up" not in followed, followed
    for line in ("scale web=2", "rollback web"):
        refused(line, "`synod start shop/web`")
    refused("exec web", "no task")
    assert column("state", "ps web") == {"shop/web/0": "stopped"} and "release 2" in synod("logs", "web")
    assert [one["job"] for one in objects("restart")] == ["shop-db"]


def stop_and_start() -> None:
    os.environ["RELEASE"] = "2"
    interrupt("start", "deploying")
    synod("start")
    stopped = [one["job"] for one in objects("stop")]
    stopped.remove("shop-report")
    assert stopped == ["shop-web", "shop-db"]
    synod("stop", "-p", "shop", cwd="..")
    assert not objects("ps")
    refused("restart", "synod start")
    Path("compose.yaml").write_text(COMPOSE_FILE.replace("  report:", "  renamed:"))
    refused("start renamed", "not deployed")
    for _ in range(2):
        assert [one["job"] for one in objects("start")] == ["shop-db", "shop-web"]
    assert objects("start report") == [{"job": "shop-report", "state": "scheduled"}]
    assert synod("exec", "db", "cat", "/data/rows", input="") == "3"


def is_running(marker: str) -> bool:
    """Returns whether a program, other than a client, has this argument."""
    lines = [run("cat", path, check=False) for path in Path("/proc").glob("[0-9]*/cmdline")]
    return any(line.startswith(f"sleep\0{marker}") for line in lines)


def run_commands() -> None:
    dump = Path("../dump")
    block = random.Random(1).randbytes(999_983)
    dump.write_bytes(block * 300)
    digest = run("sha256sum", dump).split()[0]
    with subprocess.Popen(["cat", dump], stdout=subprocess.PIPE) as cat:
        assert synod("run", "--rm", "-T", "db", "sha256sum", stdin=cat.stdout).split()[0] == digest
    with dump.open("rb") as file, subprocess.Popen([SYNOD, "run", "db", "cat"], stdin=file, stdout=subprocess.PIPE) as echo:
        assert run("sha256sum", stdin=echo.stdout).split()[0] == digest and echo.wait() == 0
    dump.unlink()

    refused("run web sh -c echo${IFS}bad>&2;exit${IFS}42", "bad", 42)
    script = "echo $RELEASE $A $(id -u) $(pwd)"
    assert synod("run", "-e", "A=b", "-w", "/bin", "-u", "app", "web", "sh", "-c", script, input="") == "2 b 1000 /bin\n"
    assert synod("run", "--entrypoint", "echo a", "web", "b", input="") == "a b\n"
    printed = [json.loads(line) for line in synod("run", "--output=json", "migrate", input="").splitlines()]
    assert printed == [{"stream": "stdout", "data": "migrated\n"}, {"exit_code": 0}], printed
    synod("run", "db", "sh", "-c", "cat /data/rows - >/data/more", input="4")
    assert synod("exec", "db", "cat", "/data/more", input="") == "34"
    assert "root:x" in synod("run", "db", "wget", "-qO-", "web/etc/passwd", input="")
    assert b"/dev/pts/" in on_terminal("run", "web", "tty")
    for command in ("run", "exec"):
        refused(f"{command} web bash", 'the container has no program "bash"', 127)
    assert synod("exec", "-u", "app", "web", "sh", "-c", "echo $(id -u) $HOME", input="") == "1000 /home/app\n"
    refused("exec -u nobody web", "not found in the image's /etc/passwd", 126)
    detached = json.loads(synod("run", "-d", "-ojson", "web", "echo", "later"))
    wait_for("its output", lambda: "later" in synod("logs", detached["job"]))

    for ending, stdin in [(signal.SIGKILL, subprocess.PIPE), (signal.SIGINT, subprocess.DEVNULL)]:
        with subprocess.Popen([SYNOD, "run", "db", "sh", "-c", "sleep 4321; cat; echo >/data/half"], stdin=stdin) as client:
            wait_for("the program", lambda: is_running("4321"))
            client.send_signal(ending)
            assert client.wait() == -ending
        wait_for("its end", lambda: not is_running("4321") and not any("-run-" in name for name in column("state", "ps")))
    refused("exec db cat /data/half", "No such file")
    assert "bad" not in synod("logs"), "an attached command's output is not stored"


def copy_and_forward() -> None:
    Path("../site/sub").mkdir(parents=True)
    large = random.Random(2).randbytes(5_000_000)
    Path("../site/sub/large").write_bytes(large)
    Path("../site/index.html").write_text("hello")
    # In the container, these lead to the container's own files.
    Path("../site/root").symlink_to("/")
    assert objects("cp ../site web:/")[0]["job"] == "shop-web"
    synod("cp", "../site/index.html", "web/0:/site/root/../../copied")
    assert synod("exec", "web", "cat", "/copied", input="") == "hello" and not Path("/copied").exists()
    synod("cp", "web:/site/root/etc/passwd", "../accounts")
    assert Path("../accounts").read_text().count("\n") == 2
    synod("cp", "shop/web:/site", "../back")
    assert Path("../back/sub/large").read_bytes() == large and Path("../back/root").is_symlink()
    synod("cp", "db:/data/.", "../back")
    assert Path("../back/rows").read_text() == "3"

    synod("exec", "web", "httpd", "-p", "127.0.0.1:81", "-h", "/site", input="")
    # Not in a `with`, which after a failure would wait for ever.
    forward = subprocess.Popen([SYNOD, "port-forward", "web", ":81", ":82", "-ojson"], stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    assert forward.stdout and forward.stderr
    served, closed = (json.loads(forward.stdout.readline())["address"] for _ in range(2))
    assert served.startswith("127.0.0.1:")
    with ThreadPoolExecutor(8) as pool:
        assert list(pool.map(lambda _: get(served, "/"), range(400))) == ["hello"] * 400
    assert run("curl", "-sS", f"http://{served}/sub/large", "-o", "../fetched") == ""
    assert Path("../fetched").read_bytes() == large
    assert "curl:" in run("curl", "-sS", f"http://{closed}/", check=False)
    assert b"nothing accepts connections at port 82" in forward.stderr.readline()
    forward.terminate()


def keep_secrets() -> None:
    uses = "    secrets: [token, { source: KEY, x-synod: { env: API_KEY } }]\n"
    declared = "secrets: { token: { external: true }, KEY: { external: true } }\n"
    Path("compose.yaml").write_text(COMPOSE_FILE.replace('    ports: ["80"]\n', '    ports: ["80"]\n' + uses) + declared)
    refused("deploy", "synod secret set KEY")
    said = synod("secrets", "set", "KEY=hunter1", "spare=hunter2", check=False)
    said += synod("secret", "set", "token", input="hunter3\n", check=False)
    said += synod("secret", "set", "token", "hunter4", check=False)
    synod("deploy")
    show = ["sh", "-c", "echo $API_KEY; cat /run/secrets/token"]
    assert synod("exec", "web", *show, input="") == "hunter1\nhunter3\n" == synod("run", "web", *show, input="")
    assert column("used_by", "secret list") == {"KEY": ["shop/web"], "spare": [], "token": ["shop/web"]}
    assert objects("secret import", input="KEY=hunter5\n")[0]["state"] == "set"
    synod("deploy")
    assert synod("exec", "web", *show, input="").startswith("hunter5")
    refused("secret remove spare KEY", "could not start again")
    assert objects("secret rm spare")[0]["state"] == "removed" and len(objects("secret ls")) == 2
    said += synod("releases", "web", "--diff", "--show-values") + synod("secret", "list") + Path("../n1.log").read_text()
    assert "hunter" not in said, said


def undo_a_deployment() -> None:
    original = Path("compose.yaml").read_text()
    Path("compose.yaml").write_text(original.replace("db is up", "db is newer"))
    Path("../production.env").write_text("RELEASE=third\n")
    del os.environ["RELEASE"]
    synod("compose", "-f", "compose.yaml", "--env-file", "../production.env", "deploy")
    newest = objects("releases web --env-file ../production.env")[0]
    assert newest["user"] == "team" and newest["time"] > objects("releases web")[1]["time"], newest
    [difference] = objects(f"releases web --diff r{objects('releases web')[1]['release']} r{newest['release']}")
    assert (difference["setting"], difference["new"]) == ("env.RELEASE", "(hidden)"), difference
    assert synod("releases", "web", "--diff", "--show-values") == 'env.RELEASE: "2" -> "third"\n'
    # A restart is no deployment.
    synod("restart", "db")
    assert {"shop-db", "shop-web"} <= {one["job"] for one in objects("rollback")} and release() == "2"
    for again in ("web", "shop"):
        synod("rollback", again)
        assert release() == "2"

    synod("scale", "web=2")
    for instance in ("web/0", "web/1"):
        synod("cp", "compose.yaml", f"{instance}:/")
    assert objects("restart web/1")[0]["instance"] == 1
    synod("exec", "web/0", "cat", "/compose.yaml", input="")
    refused("exec web/1 cat /compose.yaml", "No such file")
    complete = f'eval "$({SYNOD} completion bash)"; COMP_WORDS=(synod logs "$0"); COMP_CWORD=2; _synod_names {SYNOD} "$0" logs; echo ${{COMPREPLY[@]}}'
    assert [run("bash", "-c", complete, start).split() for start in ("w", "shop/d", "b")] == [["web"], ["shop/db"], []]


def stay_in_the_application(address: str) -> None:
    """The nodes refuse what the commands would not even ask for."""
    root = os.environ | {"SYNOD_USER": "root:root"}
    task = json.loads(synod("get", "--print-value-only", "synod/job/task/blog-web/0", env=root))["state"]
    requests: list[tuple[str, dict[str, Any]]] = [(JOB_API + "restart-instance", {"name": "blog-web", "instance": 0})]
    for words in (["synod:pack", "/"], ["synod:unpack", "/", "a"], ["synod:connect", "80"], ["synod:attach"]):
        requests.append((ISSUE_EXEC, {"run": f"blog-web.0.{task['token']}", "command": words, "terminal": None}))
    for path, body in requests:
        post = ["curl", "-sS", "-w", "%{http_code}", "-u", "team:team", "--json", json.dumps(body), f"http://{address}:2379{path}"]
        assert run(*post).endswith("403"), (path, run(*post))


def upload_a_directory(machine: Machine) -> None:
    Path("../plain").mkdir()
    os.chdir("../plain")
    Path("serve").write_text("#!/bin/sh\nexec sleep 3600\n")
    Path("serve").chmod(0o755)
    Path(".env").write_text("GREETING='hello there'\n")
    said = synod("deploy", "--upload", "--no-port", "--env-file=.env", "--pull=always", "--command", "./serve", check=False)
    assert "--pull is ignored" in said and "1 instance is healthy" in said, said
    assert synod("run", "plain", "sh", "-c", "ls -A; echo $GREETING; cat", input="in") == "serve\nhello there\nin"
    assert objects("deploy --upload")[0]["version"] == 1
    Path("added").write_text("new")
    assert objects("deploy --upload")[0]["version"] == 2
    synod("cp", "plain:added", "copied")
    assert Path("copied").read_text() == "new"
    synod("deploy", "boxed", "--upload", "--no-port", "--image=shop/busybox:1", "--command", "./serve")
    assert synod("exec", "boxed", "sh", "-c", "pwd; cat added", input="") == "/app\nnew"

    machine.node.kill()
    machine.node.wait()
    with subprocess.Popen([SYNOD, "ps", "-q", "blog", "--timeout=120"], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as early:
        assert early.stderr and b"waiting up to" in early.stderr.readline()
        os.chdir("..")
        machine.boot()
        assert early.communicate()[0] == b"blog/web/0\n"


def test() -> None:
    check_help()
    options = ["--jobs", "--job-offer=cores=4,memory=4GiB", "--bcrypt-cost=4"]
    [machine] = start_cluster(1, *options, is_apart=True)
    push_busybox(machine.address)
    os.environ["SYNOD_MIN_HEALTHY_TIME"] = "2s"
    synod("deploy", "web", "--application=blog", "--no-port", "--command", "sleep", "3600")
    for name in ("root", "team"):
        synod("user", "add", name, input=f"{name}\n")
    synod("role", "grant-application", "shop", "shop")
    synod("user", "grant-role", "team", "shop")
    synod("auth", "enable")
    os.environ["SYNOD_USER"] = "team:team"
    Path("project").mkdir()
    os.chdir("project")
    Path("compose.yaml").write_text(COMPOSE_FILE)
    deploy("1")
    first_days = (look_around, make_mistakes, change_things, stop_and_start)
    for day in (*first_days, run_commands, copy_and_forward, keep_secrets, undo_a_deployment):
        print(day.__name__)
        day()
    stay_in_the_application(machine.address)

    # An administrator in the shop's directory can read about the blog, but must name it to stop it.
    os.environ["SYNOD_USER"] = "root:root"
    refused("stop blog", "-p blog")
    refused("stop blog-web", "blog/web")
    refused("logs web", "blog/web, shop/web", cwd="..")
    assert column("state", "ps blog") == {"blog/web/0": "healthy"}
    synod("stop", "blog/web")
    assert column("state", "ps shop/web") == {"shop/web/0": "healthy", "shop/web/1": "healthy"}
    synod("start", "blog/web")
    upload_a_directory(machine)


main(test)
