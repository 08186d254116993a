"""scenarios.teams.limits SYNOD PEERS [CASE...]: a team gets no more logs, images or space than it was given."""

## needs: peers/deb/busybox-static
## test: team_gets_no_more_logs_images_or_space_than_it_was_given

import json
from pathlib import Path

from scenarios.data.volumes import cluster
from scenarios.harness.base import SYNOD, main, start, synod, wait_for
from scenarios.harness.boxes import IDLE, box
from scenarios.harness.cases import attempt, paste, run_cases
from scenarios.harness.users import add_team, enable_passwords


def old_logs() -> None:
    ann, bob = add_team("ann"), add_team("bob")

    def report(team: str, text: str) -> None:
        synod("job", "run", team, "--application=shop", "--name=report", "--cores=0.1", "--command", "echo", text)
        wait_for("its output", lambda: text in synod("job", "logs", "shop-report", "--grep=team", team))

    synod("role", "grant-application", "ann", "shop", "--unconfined")
    report(ann, "old-team")
    wait_for("its end", lambda: "done" in synod("job", "list"))
    synod("role", "revoke-application", "ann", "shop")
    grant = ["role", "grant-application", "bob", "shop", "--unconfined"]
    paste(attempt(*grant)[1], "application forget")
    synod(*grant)
    logs = attempt("job", "logs", "shop-report", "--grep=team", bob)[1]
    assert "old-team" not in logs, f"the new owner reads {logs!r}"
    report(bob, "new-team")
    assert "old-team" not in synod("job", "logs", "shop-report", "--grep=team", bob)


def revoked_follower() -> None:
    team = add_team("eve")
    synod("role", "grant-application", "eve", "news", "--unconfined")
    synod("job", "run", team, "--application=news", "--name=talk", "--detach", "--cores=0.1", "--command", "sh", "-c", "echo hello; sleep 600")
    follower = start("follower", SYNOD, "job", "logs", "news-talk", "-f", team)
    wait_for("its output", lambda: "hello" in Path("follower.log").read_text())
    synod("user", "delete", "eve")
    wait_for("the follower's failure", follower.poll, 60)


def image_tag() -> None:
    team = add_team("cy")
    web = box(IDLE, image="box:1", pull_policy="never")
    Path("compose.yaml").write_text(json.dumps({"name": "wiki", "services": {"web": web}}))
    deploy = ["deploy", "--min-healthy-time=1s", team]
    synod("role", "grant-application", "cy", "wiki")
    _, said = attempt("role", "grant-application", "cy", "wiki", "--image=box:16")
    assert not attempt(*deploy)[0], "a grant of box:16 lets the team run box:1"
    assert "whole repository" in said, said
    synod("role", "grant-application", "cy", "wiki", "--image=box")
    synod(*deploy)


def check_space_is_limited(application: str, *writes: list[str]) -> None:
    """Sets each quota on the keyspace that the binary has, and writes 10 kB at a time."""
    synod("application", "set", application, "--files=45KiB")
    attempt("application", "set", application, "--keys=45KiB")
    refusals = [said for is_written, said in (attempt(*write, "x" * 10_000) for write in writes) if not is_written]
    assert refusals, f"{len(writes) * 10} kB were stored under a quota of 45 KiB"
    assert len(writes) - len(refusals) == 4 and all("quota" in said for said in refusals), refusals


def old_versions() -> None:
    team = add_team("dan")
    synod("role", "grant-application", "dan", "blog")
    check_space_is_limited("blog", *[["file", "set", team, "--parents", "blog/file"]] * 10)


def etcd_keys() -> None:
    check_space_is_limited("forum", *(["put", f"/synod/applications/forum/{number}"] for number in range(10)))


def test() -> None:
    cluster(1)
    enable_passwords()
    run_cases(old_logs, revoked_follower, image_tag, old_versions, etcd_keys)


if __name__ == "__main__":
    main(test)
