"""scenarios.teams.advice SYNOD PEERS [CASE...]: advice that was printed for a copy of an application does not change production."""

import json
from pathlib import Path

from scenarios.harness.base import Machine, key_pair, main, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, Service, box, check, push_box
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


def test() -> None:
    [machine] = start_cluster(1, "--jobs")
    push_box(f"{machine.address}:9000", key_pair())
    run_cases(other_application, route, other_cluster)


if __name__ == "__main__":
    main(test)
