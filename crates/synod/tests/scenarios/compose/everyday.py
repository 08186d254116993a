"""scenarios.compose.everyday SYNOD PEERS [CASE...]: a team's everyday work on one node, and what it leaves behind."""

## needs: nft peers/deb/busybox-static peers/deb/runc
## test: changed_password_is_named_and_evicts_no_restore_point password points
## test: orphans_are_pruned_and_the_history_has_each_outcome leftovers
## test: shared_build_is_uploaded_once_and_never_lent_to_another_team shared_build
##   needs: peers/deb/containerd peers/deb/docker.io
## test: console_neither_blanks_a_password_nor_adds_a_line_end console
##   needs: chromium

import json
import os
import re
from pathlib import Path
from typing import Any

from cluster.console.browser import Browser
from reference.push import Registry

from scenarios.harness.base import SYNOD, build_image, key_pair, main, start, start_cluster, start_docker, synod, wait_for
from scenarios.harness.boxes import IDLE, Service, after, box, check, push_box
from scenarios.harness.cases import attempt, run_cases
from scenarios.harness.judge import build_images
from scenarios.harness.users import add_team, enable_passwords

[POSTGRES] = build_images("postgres")
BOX = {"image": "box:1"}
REGISTRY = "127.0.0.1:9000"


def write(name: str, **services: Service) -> None:
    services = {key: {"stop_grace_period": "2s", "pull_policy": "never"} | one for key, one in services.items()}
    volumes = {mount.split(":")[0]: None for one in services.values() for mount in one.get("volumes", [])}
    Path("compose.yaml").write_text(json.dumps({"name": name, "services": services, "volumes": volumes}))


def succeeds(*args: str, **variables: str) -> str:
    has_succeeded, said = attempt(*args, **variables)
    assert has_succeeded, said
    return said


def objects(*args: str) -> list[Any]:
    return [json.loads(line) for line in synod(*args, "--output=json").splitlines()]


def inside(service: str, *command: str) -> str:
    return synod("exec", "-T", service, *command, input="")


def password() -> None:
    def write_shop(initial: str, user: str, current: str) -> None:
        image = {"image": "reference/postgres:1"}
        db = {
            "environment": {"POSTGRES_PASSWORD": initial},
            "volumes": ["rows:/var/lib/postgresql/data"],
            "healthcheck": check("pg_isready -h 127.0.0.1"),
        }
        web = {
            "entrypoint": ["sh", "-c", "trap exit TERM; while :; do psql -XAtc 'SELECT current_user' >>/log/all 2>&1; sleep 0.5; done"],
            "environment": {"PGHOST": "db", "PGDATABASE": "postgres", "PGUSER": user, "PGPASSWORD": current},
            "volumes": ["log:/log"],
            "tmpfs": ["/var/lib/postgresql/data"],
            "healthcheck": check("psql -c 'SELECT 1'"),
            "depends_on": after(db="healthy"),
        }
        write("shop", db=image | db, web=image | web)

    Registry(REGISTRY, *key_pair()).push(POSTGRES)
    write_shop("sesame", "postgres", "sesame")
    succeeds("deploy")

    write_shop("xyzzy", "postgres", "xyzzy")
    assert "warning: shop-db reads POSTGRES_PASSWORD only" in succeeds("deploy", "--dry-run")
    command = start("deploy", SYNOD, "deploy")
    cause = "shop-web is not healthy yet. A likely cause: shop-db reads POSTGRES_PASSWORD"
    wait_for("the cause", lambda: cause in Path("deploy.log").read_text(), 60)
    said = Path("deploy.log").read_text()
    print(said)
    assert "may be migrating" not in said and "xyzzy" not in said
    command.kill()

    write_shop("sesame", "postgres", "sesame")
    assert "POSTGRES_PASSWORD" not in succeeds("deploy")

    # The manual's way.
    def sql(text: str) -> str:
        return inside("db", "psql", "-XAtU", "postgres", "-c", text)

    inside("web", "rm", "/log/all")
    started = sql("SELECT pg_postmaster_start_time()")
    sql("CREATE ROLE shop_2 LOGIN PASSWORD 'xyzzy' IN ROLE postgres; ALTER ROLE shop_2 SET role = postgres;")
    write_shop("sesame", "shop_2", "xyzzy")
    assert "POSTGRES_PASSWORD" not in succeeds("deploy")
    sql("ALTER ROLE postgres PASSWORD NULL;")

    count = len(inside("web", "cat", "/log/all").split())
    wait_for("further queries", lambda: len(inside("web", "cat", "/log/all").split()) > count + 2)
    assert set(inside("web", "cat", "/log/all").splitlines()) == {"postgres"}
    assert sql("SELECT pg_postmaster_start_time()") == started
    succeeds("application", "remove", "shop", "--volumes", "--yes")


def deploy_blog(name: str, schema: int, secret: str) -> str:
    migrate = box(f"echo {schema} >/data/schema # postgres://blog:{secret}@db/blog", "data:/data", restart="no")
    web = box(IDLE, "data:/data", depends_on=after(migrate="completed_successfully"))
    extension = {"x-synod": {"remedies": ["worse_release"]}}
    write(name, migrate=BOX | migrate | {"environment": {"DB_PASSWORD": secret}}, web=BOX | web | extension)
    return succeeds("deploy")


def points() -> None:
    deploy_blog("blog", 1, "first")
    assert "does not roll it back by itself, because it runs blog-migrate" in deploy_blog("blog", 2, "first")
    assert "x-synod.remedies" not in succeeds("application", "remedies", "blog")
    for secret in ("second", "third", "fourth", "fifth"):
        assert "a restore point comes first" in deploy_blog("blog", 2, secret)

    succeeds("rollback", "--to=1", "--with-data", "--yes")
    assert inside("web", "cat", "/data/schema") == "1\n"


def leftovers() -> None:
    def orphans() -> int:
        return sum(one["state"] == "orphan" and one["volume"] == "wiki_data" for one in objects("volume", "list"))

    deploy_blog("wiki", 1, "first")
    succeeds("backup", "create", "--application=wiki")
    for _ in range(2):
        succeeds("volume", "restore", "wiki_data", "--replace")
    wait_for("both orphans", lambda: orphans() == 2)

    assert succeeds("volume", "prune", "wiki_data", "--dry-run").count("delete") == 2
    has_succeeded, said = attempt("volume", "prune")
    assert not has_succeeded and "pass --yes" in said and orphans() == 2, said

    assert "deleted 2 orphans" in succeeds("volume", "prune", "--yes", "wiki_data") and orphans() == 0

    # After this switch, the data that was in use is newer than the volume.
    succeeds("volume", "restore", "wiki_data", "--replace")
    [earlier] = wait_for("the orphan", lambda: objects("volume", "prune", "wiki_data", "--dry-run"))
    succeeds("volume", "adopt", "n1", "wiki_data", f"--created={earlier['created_ms']}", "--replace")
    wait_for("the displaced data", lambda: "keep: it is newer" in succeeds("volume", "prune", "wiki_data", "--dry-run"))
    print(succeeds("volume", "prune", "wiki_data", "--yes"))
    assert orphans() == 1
    wait_for("the old instance to let go", lambda: succeeds("volume", "prune", "wiki_data", "--all", "--yes"))
    assert orphans() == 0
    wait_for("the data", lambda: inside("web", "cat", "/data/schema") == "1\n")

    synod("route", "set", "wiki.test", "wiki-web", "--probe=off")
    # Without a balancer, nothing confirms these.
    attempt("route", "maintenance", "on", "wiki.test")
    attempt("route", "maintenance", "off", "wiki.test")
    Path("backups").rename("moved")
    Path("backups").touch()
    assert not attempt("backup", "create", "--application=wiki")[0]

    history = synod("history", "wiki")
    print(history)
    for words in ("put into maintenance", "taken out of maintenance", "wiki_data/0 was restored", "wiki_data has succeeded", "backup create has failed"):
        assert words in history, words
    assert "maintenance_s" not in history


def console() -> None:
    write("site", web=BOX | box(IDLE, environment={"DB_PASSWORD": "sesame"}))
    succeeds("deploy")

    with Browser() as page:

        def press_enter() -> None:
            page.call("Input.dispatchKeyEvent", type="keyDown", key="Enter", code="Enter", windowsVirtualKeyCode=13, text="\r")

        page.call("Page.navigate", url="http://127.0.0.1:2379/console#applications/site?tab=settings")
        change = "[...document.querySelectorAll('button[data-action=set-variable]')].find((one) => one.textContent.startsWith('Change'))"
        wait_for("the button", lambda: page.run(f"Boolean({change})"))
        page.run(f"{change}.click()")
        wait_for("the field", lambda: page.run("document.activeElement.name === 'value'"))

        press_enter()
        assert page.run("document.activeElement.validity.valueMissing")
        page.call("Input.insertText", text="xyzzy")
        page.expect(".plan", "env.DB_PASSWORD: changed")
        press_enter()
        wait_for("the new password", lambda: inside("web", "sh", "-c", 'echo "[$DB_PASSWORD]"') == "[xyzzy]\n")
    assert len(objects("release", "list")) == 2


def shared_build() -> None:
    """This case comes last, because it enables users."""

    def uploads(application: str, team: str) -> list[str]:
        write(application, **{name: box(IDLE, build="app", pull_policy="missing") for name in ("web", "worker", "mail")})
        said = succeeds("deploy", SYNOD_USER=f"{team}:{team}")
        print(said)
        assert said.count("shares its image") == 2
        assert synod("exec", "-T", "mail", "stat", "-c%s", "/assets", input="") == "8000000\n"
        return re.findall(r"uploading ([\d.]+) MiB", said)

    start_docker("--bridge=none", "--iptables=false")
    build_image("base", {})
    Path("app").mkdir()
    Path("app/Dockerfile").write_text("FROM base\nCOPY assets /assets\n")
    Path("app/assets").write_text(os.urandom(4_000_000).hex())

    enable_passwords()
    for team, applications in (("ci", "pr-*"), ("other", "rival")):
        add_team(team)
        synod("role", "grant-application", team, applications)

    first = uploads("pr-1", "ci")
    assert len(first) <= 2 and 3.8 < max(map(float, first)) < 6, first
    assert uploads("pr-2", "ci") == []
    assert uploads("rival", "other") == first


def test() -> None:
    synod("backup", "key", "backup.key")
    os.environ.update(SYNOD_BACKUP_AFTER_RELEASE_S="0", SYNOD_BACKUP_TRIAL_SCHEDULE="off", SYNOD_MIN_HEALTHY_TIME="0s")
    backups = [f"--backup-to={Path('backups').resolve()}", "--backup-key-file=backup.key", "--backup-schedule=@yearly"]
    start_cluster(1, "--jobs", "--job-offer=cores=16,memory=16GiB", "--bcrypt-cost=4", *backups)
    push_box(REGISTRY, key_pair())
    run_cases(password, points, leftovers, console, shared_build)


main(test)
