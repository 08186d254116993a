"""scenarios.compose.promotion SYNOD PEERS [CASE...]: staging's images go to production, and production's data to staging."""

## needs: peers/deb/busybox-static peers/deb/runc
## test: staging_is_promoted_and_gets_scrubbed_data promoted scrubbed failed interrupted
##   needs: peers/postgres18-env
## test: promoted_build_belongs_to_production built
##   needs: nft peers/deb/containerd peers/deb/docker.io
## test: staging_gets_scrubbed_data_of_mysql mysql
##   needs: peers/mysql-env
## test: staging_gets_scrubbed_data_of_patroni patroni

import json
import os
import re
import signal
import subprocess
from contextlib import chdir
from functools import cache
from pathlib import Path

from reference.push import Registry

from scenarios.data.first_start import MYSQL, POSTGRES, push
from scenarios.data.major_images import push_version
from scenarios.harness.base import ROOT, SYNOD, Machine, build_image, key_pair, main, start, start_cluster, start_docker, synod, wait_for
from scenarios.harness.boxes import IDLE, box, check, push_box
from scenarios.harness.cases import attempt, run_cases
from scenarios.harness.judge import build_images
from scenarios.harness.users import add_team, enable_passwords

[PATRONI] = build_images("patroni")
MACHINES: list[Machine] = []
REGISTRY = "127.0.0.1:9000"
ENVIRONMENTS: dict[str, dict[str, dict[str, str]]] = {"environments": {"production": {}, "staging": {}}}
#: The teams: one has both environments, and the other only staging.
OWNER, TESTER = "--user=owner:owner", "--user=tester:tester"
COPY = ("copy-data", "production", "staging")
SCRUB = "psql -c \"UPDATE people SET mail = id || '@example.com'\""


def refused(reason: str, *command: str) -> str:
    is_done, said = attempt(*command)
    assert not is_done and reason in said, said
    return said


def succeeds(*command: str) -> str:
    is_done, said = attempt(*command)
    assert is_done, said
    return said


def write_file(scrub: str | None = SCRUB, **more: object) -> None:
    database = {
        "image": "postgres",
        "environment": {"POSTGRES_PASSWORD": "${PASSWORD}", "POSTGRES_DB": "shop"},
        "volumes": [f"rows:{POSTGRES.volume}"],
        "healthcheck": check("pg_isready -h 127.0.0.1"),
        "stop_signal": "SIGINT",
        "x-synod": {"scrub": scrub.replace("$", "$$")} if scrub else {},
    }
    web = box(IDLE, "uploads:/uploads", image="box:1", environment={"COLOUR": "${COLOUR}"})
    web["x-synod"] = {"scrub": "rm /uploads/passport"} if scrub else {}
    services = {name: service | {"pull_policy": "never"} for name, service in {"db": database, "web": web}.items()}

    top = ENVIRONMENTS | {"restore_point": False}
    project = {"name": "shop", "services": services | more, "volumes": {"rows": {}, "uploads": {}}, "x-synod": top}
    Path("compose.yaml").write_text(json.dumps(project))


def inside(job: str, script: str) -> str:
    return synod("job", "exec", job, "--", "sh", "-c", script, input="").strip()


def sql(application: str, text: str) -> str:
    psql = ["psql", "-XAtq", "-U", "postgres", "-v", "ON_ERROR_STOP=1", "shop"]
    return synod("job", "exec", f"{application}-db", "--", *psql, input=text).strip()


def has_no_copy() -> bool:
    return "-verify-" not in synod("volume", "list") and not list(Path().glob("**/volumes/*-verify-*"))


def assert_staging_is_unchanged() -> None:
    wait_for("the copy's deletion", has_no_copy, 60)
    assert sql("shop-staging", "SELECT count(*) FROM marker") == "1"


@cache
def add_teams() -> None:
    # The node runs operations as the user in its environment.
    enable_passwords()
    MACHINES[0].crash()
    for team, applications in (("owner", ["shop", "shop-staging"]), ("tester", ["shop-staging"])):
        add_team(team)
        for application in applications:
            synod("role", "grant-application", team, application, "--image=postgres", "--image=box")


@cache
def shop() -> None:
    """Deploys both environments. Staging has the second build of the image, and the tag names the third."""
    add_teams()
    push(POSTGRES)
    Path(".env").write_text("PASSWORD=live\nCOLOUR=red\n")
    Path(".env.staging").write_text("PASSWORD=test\nCOLOUR=blue\n")
    write_file()
    push_box(REGISTRY, key_pair(), "1")
    synod("deploy", "--env", "production")
    refused("shop-staging has no release", "promote", "staging", "production")
    push_box(REGISTRY, key_pair(), "2")
    synod("deploy", "--env", "staging")
    push_box(REGISTRY, key_pair(), "3")

    sql("shop", "CREATE TABLE people AS SELECT id, 'customer' || id || '@real.test' AS mail FROM generate_series(1, 500) id")
    sql("shop", "CREATE ROLE app LOGIN PASSWORD 'app-live'; CREATE ROLE analyst LOGIN PASSWORD 'analyst-live'")
    sql("shop", "ALTER SYSTEM SET archive_command = 'send-to-production'")
    sql("shop-staging", "CREATE ROLE app LOGIN PASSWORD 'app-test'; ALTER SYSTEM SET work_mem = '7MB'")
    inside("shop-web", "echo secret >/uploads/passport; echo public >/uploads/logo")


def mark_staging() -> None:
    shop()
    sql("shop-staging", "DROP TABLE IF EXISTS marker; CREATE TABLE marker AS SELECT 1")


def promoted() -> None:
    shop()
    promote = ("promote", "staging", "production")
    refused("may change", "promote", "staging", "production", TESTER)
    assert "shop-web: update (image)" in succeeds(*promote, "--dry-run")
    assert inside("shop-web", "echo $RELEASE") == "1"

    said = succeeds(*promote, OWNER)
    assert "shop-db: unchanged" in said and "differs" not in said, said
    assert inside("shop-web", "echo $RELEASE $COLOUR") == "2 red"
    assert "promoted from shop-staging (release 1)" in synod("release", "list", "--env", "production")
    assert "promoted from shop-staging" in synod("history")

    write_file(extra=box(IDLE, image="box:1", pull_policy="never"))
    assert "compose.yaml differs" in refused("has no such service", *promote)
    write_file()

    synod("stop", "web", "--env", "staging")
    refused("was stopped or changed", *promote)
    synod("start", "web", "--env", "staging")


def built() -> None:
    add_teams()
    only_production = add_team("live")
    synod("role", "grant-application", "live", "site")
    for application in ("site", "site-staging"):
        synod("role", "grant-application", "owner", application)
    start_docker("--iptables=false", "--bridge=none")
    build_image("base", {})

    Path("site").mkdir()
    with chdir("site"):
        Path("compose.yaml").write_text(json.dumps({"services": {"web": box(IDLE, build=".")}, "x-synod": ENVIRONMENTS}))
        # A team and an administrator build under different names.
        for release, user in ((1, [OWNER]), (2, [])):
            Path("Dockerfile").write_text(f"FROM base\nENV RELEASE={release}\n")
            succeeds("deploy", "--env", "staging", *user)
            assert "keeps its name" not in succeeds("promote", "staging", "production", *user)
            assert inside("site-web", "echo $RELEASE") == str(release)
        assert "site-web: unchanged" in succeeds("promote", "staging", "production")

        succeeds("rollback", "--env", "production", only_production)
        succeeds("env", "web", "MODE=own", "--env", "production", only_production)
        assert inside("site-web", "echo $RELEASE $MODE") == "1 own"


def scrubbed() -> None:
    mark_staging()
    write_file(scrub=None)
    refused("no service has a scrubbing step", *COPY, "--yes")
    write_file()
    refused("is production", "copy-data", "staging", "production", "--yes")
    refused("both applications", *COPY, "--yes", TESTER)
    refused("gets the scrubbed databases of shop-db", *COPY)
    assert json.loads(synod(*COPY, "--dry-run", "--output=json"))["volumes"] == ["shop-staging_rows", "shop-staging_uploads"]
    assert_staging_is_unchanged()

    started = sql("shop", "SELECT pg_postmaster_start_time()")
    print(succeeds(*COPY, "--yes", OWNER))
    assert sql("shop", "SELECT pg_postmaster_start_time()") == started
    assert sql("shop", "SELECT count(*) FROM people WHERE mail LIKE '%@real.test'") == "500"
    assert inside("shop-web", "ls /uploads").split() == ["logo", "passport"]

    assert sql("shop-staging", "SELECT count(*), to_regclass('marker') IS NULL FROM people WHERE mail = id || '@example.com'") == "500|t"
    assert inside("shop-staging-web", "ls /uploads") == "logo"
    assert inside("shop-staging-db", f"grep -rl -e @real.test -e send-to-production {POSTGRES.volume}; :") == ""
    assert sql("shop-staging", "SHOW work_mem") == "7MB"

    # Only connections from other addresses than the loopback need a password.
    logins = ["postgres:test", "postgres:live", "app:app-test", "app:app-live", "analyst:analyst-live"]
    probe = "psql -w postgresql://$login@$(hostname -i | cut -d' ' -f1)/shop -c '' 2>/dev/null && echo $login"
    assert inside("shop-staging-db", f"for login in {' '.join(logins)}; do {probe}; done; :").split() == ["postgres:test", "app:app-test"]

    wait_for("the copy's deletion", has_no_copy, 60)
    wait_for("the earlier data", lambda: "orphan" in synod("volume", "list"))


def failed() -> None:
    """psql would go on after the error, whose message quotes the data."""
    mark_staging()
    write_file("psql <<END\nSELECT mail::int FROM people;\nSELECT 1;\nEND\necho done")
    said = refused("the temporary copy is deleted", *COPY, "--yes", OWNER)
    assert "customer1@real.test" in said, said
    assert_staging_is_unchanged()
    runs = list(Path().glob("**/shop-db-copy-*"))
    outputs = [path for run in runs for path in run.rglob("*") if path.is_file()]
    assert runs and not any(b"customer1@" in path.read_bytes() for path in outputs), outputs

    [operation] = re.findall(r"synod backup operations (\w+) --cancel", said)
    seen = attempt("backup", "operations", operation, "--output=json", TESTER)[1]
    assert "data_copy" in seen and "real.test" not in seen and "mail::int" not in seen, seen
    assert "customer1@" not in Path("n1.log").read_text()

    # The step enters only the main database.
    write_file()
    inside("shop-db", "createdb -U postgres shop_old && psql -U postgres shop_old -c 'CREATE TABLE people AS SELECT 1'")
    refused("as they are: shop_old.", *COPY, "--yes", OWNER)
    assert_staging_is_unchanged()
    inside("shop-db", "dropdb -U postgres shop_old")


def begin_copy(log: str) -> tuple[subprocess.Popen[bytes], str, str]:
    """Starts a copy whose scrubbing step waits for a file. Returns its command, its operation and its job."""
    write_file(f"until [ -e /tmp/go ]; do sleep 0.2; done; {SCRUB}")
    command = start(log, SYNOD, *COPY, "--yes", "--service=db")
    wait_for("the scrubbing", lambda: "scrubbing the copy" in Path(f"{log}.log").read_text(), 120)
    [operation] = re.findall(r"synod backup operations (\w+) --cancel", Path(f"{log}.log").read_text())
    return command, operation, raw_job()


def raw_job() -> str:
    return "".join(set(re.findall(r"shop-db-copy-\w+-verify", synod("job", "list"))))


def interrupted() -> None:
    mark_staging()
    command, operation, job = begin_copy("cancelled")
    assert not attempt("job", "exec", job, TESTER, "--", "true")[0]
    assert inside(job, "pg_isready -t 2 -h shop-db-0 >/dev/null || echo alone") == "alone"
    assert "-verify-" not in succeeds("backup", "create", "--output=json")
    listed = succeeds("ps", "--all", "--env", "production")
    assert "a temporary copy" in listed and "restore" not in listed, listed
    synod("backup", "operations", operation, "--cancel")
    assert command.wait() != 0
    assert_staging_is_unchanged()

    # The next attempt begins anew, without its command.
    command, operation, job = begin_copy("killed")
    command.send_signal(signal.SIGINT)
    assert command.wait() == 130 and "deletes its temporary service" in Path("killed.log").read_text()
    MACHINES[0].crash()
    wait_for("the next attempt", lambda: raw_job() not in ("", job) and inside(raw_job(), "touch /tmp/go; echo 1"), 150)
    synod("backup", "operations", operation)
    assert sql("shop-staging", "SELECT count(*), to_regclass('marker') IS NULL FROM people WHERE mail = id || '@example.com'") == "500|t"
    wait_for("the copy's deletion", has_no_copy, 60)


def mysql() -> None:
    push(MYSQL)
    database = {
        "image": "mysql",
        "pull_policy": "never",
        "command": ["mysqld", "--performance-schema=OFF", "--innodb-flush-method=nosync"],
        "environment": {"MYSQL_ROOT_PASSWORD": "", "MYSQL_DATABASE": "blog"},
        "volumes": [f"rows:{MYSQL.volume}"],
        "healthcheck": check("mysqladmin ping -h 127.0.0.1", retries=300),
        "x-synod": {"scrub": "mysql blog -e \"UPDATE people SET mail = 'x@example.com'\""},
    }
    project = {"name": "blog", "services": {"db": database}, "volumes": {"rows": {}}, "x-synod": ENVIRONMENTS}
    Path("compose.yaml").write_text(json.dumps(project))
    for environment, job in (("production", "blog-db"), ("staging", "blog-staging-db")):
        synod("deploy", "--env", environment)
        inside(job, f"mysql -e \"CREATE USER app IDENTIFIED BY '{environment}'; GRANT ALL ON blog.* TO app\"")
    inside("blog-db", "mysql blog -e \"CREATE TABLE people SELECT 'customer@real.test' AS mail\"")

    print(succeeds(*COPY, "--yes"))
    assert inside("blog-staging-db", "mysql -N -uapp -pstaging blog -e 'SELECT mail FROM people'") == "x@example.com"
    assert inside("blog-staging-db", "mysql -uapp -pproduction -e 'DO 1' || echo refused") == "refused"
    assert inside("blog-staging-db", f"grep -rl @real.test {MYSQL.volume}; :") == ""


def patroni() -> None:
    """Each environment has one replica, whose election and archive start anew with the copy."""
    template = (ROOT / "deploy/postgres.yaml").read_text().replace("replicas: 3", "replicas: 1")
    Path("postgres.yaml").write_text(template.replace("      etcd: true\n", f"      etcd: true\n      scrub: {json.dumps(SCRUB)}\n"))
    Path("compose.yaml").write_text(json.dumps({"name": "wiki", "include": ["postgres.yaml"], "x-synod": ENVIRONMENTS}))
    for environment, application, file in (("production", "wiki", ".env"), ("staging", "wiki-staging", ".env.staging")):
        push_version(Registry(REGISTRY, *key_pair()), PATRONI, f"{application}/postgres-patroni", 15)
        Path(file).write_text(f"POSTGRES_PASSWORD={environment}\nPOSTGRES_DB=shop\nPOSTGRES_MAJOR=15\n")
        synod("deploy", "--env", environment, "--no-build")

    # A commit would wait for a standby.
    sql("wiki", "SET synchronous_commit = local; CREATE TABLE people AS SELECT 1 AS id, 'customer@real.test' AS mail")

    print(succeeds(*COPY, "--yes"))
    login = "PGPASSWORD=staging psql -h 127.0.0.1 -XAtc"
    assert inside("wiki-staging-db", f"{login} 'SELECT mail, pg_is_in_recovery() FROM people'") == "1@example.com|f"
    assert sql("wiki", "SELECT mail FROM people") == "customer@real.test"

    identity = "SELECT system_identifier FROM pg_control_system()"
    assert sql("wiki", identity) != sql("wiki-staging", identity)
    wait_for("the archive", lambda: sql("wiki-staging", "SELECT pg_switch_wal() IS NULL OR archived_count > 0 FROM pg_stat_archiver") == "t", 60)


def test() -> None:
    synod("backup", "key", "backup.key")
    backups = [f"--backup-to={Path('backups').resolve()}", "--backup-key-file=backup.key", "--backup-schedule=@yearly"]
    os.environ.update(SYNOD_BACKUP_AFTER_RELEASE_S="0", SYNOD_BACKUP_TRIAL_SCHEDULE="off", SYNOD_MIN_HEALTHY_TIME="0s")
    MACHINES.extend(start_cluster(1, "--jobs", "--job-offer=cores=8,memory=8GiB", *backups))

    # Without a cluster file, Patroni gets its keys only until there are users.
    run_cases(patroni, mysql, built, promoted, scrubbed, failed, interrupted)


main(test)
