"""scenarios.incidents.numbers SYNOD PEERS: people read the numbers of releases, and never a service's versions."""

## test: failed_rollback_is_reported_with_the_numbers_of_releases

import json
import re
from pathlib import Path

from scenarios.harness.base import main, start_cluster, synod, wait_for
from scenarios.harness.cases import attempt


def deploy(name: str, colour: str) -> None:
    script = f"test ! -e {Path.cwd()}/broken-{colour} && exec sleep 3600"
    synod("deploy", name, "--application=shop", "--no-port", "--min-healthy-time=2s", "--command", "sh", "-c", script)


def await_change(text: str) -> None:
    wait_for(f"the change {text!r}", lambda: text in " ".join(synod("explain", "--changes").split()))


def test() -> None:
    start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB")

    # The worker's releases make the two kinds of number differ.
    for colour in ("one", "two", "three"):
        deploy("worker", colour)
    deploy("web", "red")
    await_change("release 4, count 1")
    deploy("web", "blue")
    await_change("Deployment shop-web: release 5, count 1 (before: release 4, count 1)")

    Path("broken-red").touch()
    has_succeeded, said = attempt("rollback", "shop/web", "4")
    assert not has_succeeded and "release 6 of shop-web is unhealthy" in said, said
    await_change("Deployment shop-web failed in release 6, and was rolled back to release 5")

    wait_for("the end of the rollback", lambda: "  release 5\n  earlier: release 4\n  release 6 failed: " in synod("job", "status", "shop-web"))

    # A restart makes a version, but no release.
    synod("restart", "shop/web")
    row = json.loads(synod("ps", "shop/web/0", "--output=json"))
    assert (row["release"], row["version"]) == (5, 4), row
    assert json.loads(synod("job", "status", "shop-web", "--output=json"))["release"] == 5

    log = Path("n1.log").read_text()
    assert "a restart replaces it" in log and "shop-web failed in release 6" in log

    commands = ("ps shop", "job status shop-web", "releases shop/web", "history shop", "explain --changes")
    said += "".join(attempt(*command.split())[1] for command in commands)
    print(said)
    assert not re.search(r"(?i)version|\bv\d+\b", said)


if __name__ == "__main__":
    main(test)
