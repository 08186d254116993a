"""scenarios.teams.advice SYNOD PEERS [CASE...]: advice that was printed for a copy of an application does not change production."""

## needs: peers/deb/busybox-static
## test: advice_for_a_copy_does_not_change_production

import json
from pathlib import Path

from scenarios.harness.base import Machine, key_pair, main, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, Service, after, box, check, push_box, serve
from scenarios.harness.cases import attempt, paste, run_cases


def refusal(service: Service, *options: str, **sections: object) -> str:
    web = service | {"image": "box:1", "pull_policy": "never"}
    Path("compose.yaml").write_text(json.dumps({"name": "shop", "services": {"web": web}} | sections))
    is_deployed, said = attempt("deploy", "--anyway", *options)
    assert not is_deployed, said
    return said


def check_secret_goes_to(application: str, *cluster: str) -> None:
    synod("secret", "set", "KEY=production", "--project-name=shop")
    project = [] if application == "shop" else [f"--project-name={application}"]
    said = refusal(box(IDLE, secrets=["KEY"]), *project, *cluster, secrets={"KEY": {"external": True}})
    assert paste(said, "secret set", stdin="trial") == 1, said
    assert synod("file", "get", "shop/secrets/KEY") == "production\n", f"production's secret was overwritten: {said}"
    assert synod("file", "get", f"{application}/secrets/KEY", *cluster) == "trial\n"


def other_application() -> None:
    check_secret_goes_to("staging")


def other_cluster() -> None:
    other = Machine(2, is_apart=False)
    other.start_node(f"n2=http://{other.address}:2380", ["--jobs"])
    endpoints = f"--endpoints={other.address}:2379"
    wait_for("the other cluster", lambda: "n2" in synod("job", "nodes", endpoints))
    check_secret_goes_to("shop", endpoints)


def route() -> None:
    synod("route", "set", "shop.example", "shop-web")
    public = box(IDLE, healthcheck=check("true")) | {"x-synod": {"hosts": ["shop.example"], "port": 80}}
    said = refusal(public, "--project-name=staging")
    assert "shop.example is routed" in said, said
    paste(said)
    routes = synod("route", "list")
    assert "shop-web" in routes and "staging" not in routes, f"production's host leads to staging: {routes}"


def environments(name: str, **services: Service) -> list[str]:
    """Deploys production. Returns the options for staging, whose database has a profile and an override."""
    image = {"image": "box:1", "pull_policy": "never"}
    database = box(IDLE, "data:/var/lib/postgresql/data", environment=["SYNOD_POSTGRES_MAJOR=${MAJOR}"], profiles=["data"])
    web = box(IDLE, environment=["PLACE=${PLACE}"])
    services = {key: service | image for key, service in ({"web": web, "db": database} | services).items()}
    Path("compose.yaml").write_text(json.dumps({"name": name, "services": services, "volumes": {"data": None}}))
    Path("staging.yaml").write_text(json.dumps({"services": {"web": {"environment": ["DEBUG=on"]}}}))
    Path(".env").write_text("PLACE=production\nMAJOR=16\n")
    Path(".env.staging").write_text("PLACE=staging\nMAJOR=16\n")

    synod("deploy", "--min-healthy-time=0s")
    return ["-f", "compose.yaml", "-f", "staging.yaml", "-p", f"{name}-staging", "--env-file", ".env.staging", "--min-healthy-time=0s"]


def refused_upgrade() -> None:
    staging = environments("bank")
    assert attempt("deploy", *staging, COMPOSE_PROFILES="data")[0]

    Path(".env.staging").write_text("PLACE=staging\nMAJOR=17\n")
    is_deployed, said = attempt("deploy", *staging, COMPOSE_PROFILES="data")
    assert not is_deployed, said

    # BusyBox cannot convert a database, so the pasted command stops at its plan.
    assert paste(said.replace("--upgrade-database", "--upgrade-database --dry-run >plan"), "deploy") == 1, said
    plan = Path("plan").read_text()
    assert "bank-staging-db: update" in plan and "bank-staging-web: unchanged" in plan and "bank-web" not in plan, plan


def failed_migration() -> None:
    migrate = box("test ${PLACE} = production || wget -qO- web/ready", restart="no", depends_on=["web"], environment=["PLACE=${PLACE}"])
    worker = box(IDLE, depends_on=after(migrate="completed_successfully"))
    staging = environments("mall", web=box(serve("/www"), environment=["PLACE=${PLACE}"]), migrate=migrate, worker=worker)
    production = synod("release", "list", "--output=json")
    is_deployed, said = attempt("deploy", *staging, "--profile=data")
    assert not is_deployed, said

    # The argument names staging, and the directory production.
    restarted = attempt("restart", "mall-staging/migrate")[1]
    assert "`synod deploy`" not in restarted, restarted

    synod("exec", "-T", "mall-staging/web", "touch", "/www/ready", input="")
    assert paste(said, "deploy") == 1, said
    assert synod("exec", "-T", "mall-staging/web", "sh", "-c", "echo $PLACE $DEBUG", input="") == "staging on\n"
    assert "mall-staging-worker" in synod("ps", "-p", "mall-staging", "--output=json")
    assert synod("release", "list", "--output=json") == production


def test() -> None:
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=8,memory=8GiB")
    push_box(f"{machine.address}:9000", key_pair())
    run_cases(other_application, route, other_cluster, refused_upgrade, failed_migration)


if __name__ == "__main__":
    main(test)
