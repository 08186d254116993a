"""scenarios.incidents.receivers SYNOD PEERS [CASE...]: a receiver gets no secret, no false resolution, and all that is meant for it."""

## test: receiver_gets_no_secret_or_false_resolution_and_no_team_mutes_it

import json
import time
from pathlib import Path

from scenarios.harness.base import SCALE, Machine, main, start_cluster, synod, wait_for
from scenarios.harness.cases import run_cases
from scenarios.harness.laptop import WEBHOOK, start_webhook
from scenarios.harness.users import add_team, enable_passwords

MACHINES: list[Machine] = []
INBOXES: list[list[bytes]] = []


def about(*words: str) -> list[str]:
    return [text for text in map(bytes.decode, INBOXES[0]) if all(word in text for word in words)]


def crash(application: str, script: str = "true", *options: str) -> None:
    """Deploys the service `web`, which then runs the script and crashes, again and again."""
    file = Path(f"{application}.sh").resolve()
    settings = [f"--application={application}", "--no-port", "--cores=0.1", "--min-healthy-time=1s"]
    synod("deploy", "web", *settings, *options, "--command", "sh", "-c", f"until [ -s {file} ]; do sleep 0.2; done; sh {file} >&2; exit 7")
    file.write_text(script)


def report(application: str) -> str:
    return wait_for(f"the report of {application}", lambda: about(f"{application}/web keeps crashing"), 60)[0]


def check_is_masked(application: str, secret: str) -> None:
    message = report(application)
    synod("stop", application)
    assert not about(secret), f"the receiver got {about(secret)}"
    assert "cannot connect" in message, message


def password_in_url() -> None:
    crash("url", "echo cannot connect to postgres://ann:hunter22@db/shop")
    check_is_masked("url", "hunter22")


def known_secret() -> None:
    synod("secret", "set", "KEY=correct-horse", "--project-name=known")
    crash("known", "echo cannot connect with $KEY", "--env-from=KEY=known/secrets/KEY")
    check_is_masked("known", "correct-horse")


def silence_of_team() -> None:
    team = add_team("team")
    synod("role", "grant-application", "team", "muted")
    synod("silence", "add", "--application=muted", team)
    crash("muted")
    try:
        wait_for("the cluster's receiver to hear of the crashes that a team has silenced", lambda: about("muted/web keeps crashing"), 45)
    finally:
        synod("stop", "muted")


def unreadable_alerts() -> None:
    """The node asks itself for its alerts, at a port on which it no longer listens."""
    [machine] = MACHINES
    crash("ended")
    report("ended")
    wait_for("the alert", lambda: about("AlwaysFires"), 60)
    synod("stop", "ended")
    machine.node.kill()
    machine.node.wait()
    machine.server.append(f"--advertise-client-urls=http://{machine.address}:2399")
    machine.boot()
    # An alert that the new process missed would be resolved together with the stopped service.
    wait_for("a true resolution", lambda: about("ended/web", "stopped or removed"), 90)
    time.sleep(3 * SCALE)
    assert not about("AlwaysFires", "Resolved"), f"the alert still fires: {about('AlwaysFires', 'Resolved')}"


def test() -> None:
    rule = {"alert": "AlwaysFires", "expr": "vector(1)"}
    Path("rules.yml").write_text(json.dumps({"groups": [{"name": "own", "interval": "1s", "rules": [rule]}]}))
    MACHINES.extend(start_cluster(1, "--jobs", "--monitor-rules=rules.yml", "--open-metrics", "--bcrypt-cost=4", is_apart=True))
    INBOXES.append(start_webhook())
    synod("notify", "add", "chat", WEBHOOK, "--format=slack")
    enable_passwords()
    run_cases(password_in_url, known_secret, silence_of_team, unreadable_alerts)


if __name__ == "__main__":
    main(test)
