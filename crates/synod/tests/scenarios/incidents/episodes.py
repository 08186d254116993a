"""scenarios.incidents.episodes SYNOD PEERS [CASE...]: a lost machine is one story in the chat, and a restart is no cause."""

## test: lost_machine_is_one_story_in_the_chat

import json
import sys
from collections import Counter
from pathlib import Path
from typing import Any

from scenarios.harness.base import Machine, main, run, start_cluster, synod, wait_for
from scenarios.harness.cases import run_cases
from scenarios.incidents.site import SMALL, Chat

#: With one more than there are machines, two must share one.
APPLICATIONS = ("blog", "chat", "shop", "wiki")
#: It stops listening once `hang` exists. From then on it cannot start, and says why only on stdout.
SERVER = """
cd "$PLACE"
if [ -e hang ]; then echo "# Bad file format"; exit 7; fi
"$PYTHON" -m http.server "$PORT" 2>/dev/null &
until [ -e hang ]; do sleep 0.5; done
kill $!
exec sleep 3600
"""


def query(*command: str) -> list[Any]:
    return [json.loads(line) for line in synod(*command, "--output=json").splitlines()]


def lose_machine(machines: list[Machine], chat: Chat) -> None:
    for application in APPLICATIONS:
        synod("deploy", "db", *SMALL, f"--application={application}", "--no-port", f"--volume={application}:data", "--command", "sleep", "3600")
    homes = {instance["application"]: instance["node"] for instance in query("ps")}
    [(name, _)] = Counter(homes.values()).most_common(1)
    victims = [f"{application}-db" for application, node in homes.items() if node == name]
    [machine] = (machine for machine in machines if machine.name == name)

    machine.lose()
    for victim in victims:
        chat.wait(f"node/{name}", victim, 150)
    chat.wait(f"node/{name}", "synod volume recover", 90)

    # The first message foretells the victims, whose own incidents begin only once the worker's session has expired.
    def are_recorded() -> bool:
        recorded = {harm for incident in query("incidents") for harm in incident["harms"]}
        return {f"job/{victim}" for victim in victims} <= recorded

    wait_for("the victims' incidents", are_recorded, 120)

    run("ip", "link", "set", name, "up")
    machine.node.wait()
    machine.boot()
    chat.wait(f"node/{name}", "Resolved", 180)

    assert not chat.about("job/") and len(chat.about("node/")) <= 3, chat.about("")


def restart_hung_services(chat: Chat) -> None:
    """A service with a volume stops first, so it crashes from then on. The other keeps its hung instance, because the new one fails."""
    settings = [f"--env=PLACE={Path.cwd()}", f"--env=PYTHON={sys.executable}", "--command", "sh", "-c", SERVER]
    synod("deploy", "web", *SMALL, "--application=cache", "--volume=cache:data", *settings)
    synod("deploy", "web", *SMALL, "--application=mail", *settings)
    Path("hang").touch()
    for application in ("cache", "mail"):
        chat.wait(f"job/{application}-web", "no healthy instance", 120)
    for application in ("cache", "mail"):
        synod("restart", f"{application}/web", check=False)

    quote = "stdout (last lines):\n# Bad file format"
    chat.wait("release/mail-web", quote, 60)
    crashes = chat.wait("job/cache-web", "keeps crashing", 300)
    assert crashes.title.startswith("Update") and "It continues after" in crashes.text and quote in crashes.text, crashes
    hangs = chat.wait("job/mail-web", "has not helped", 300)
    assert hangs.title.startswith("Update") and "It continues after" in hangs.text, hangs

    for application in ("cache", "mail"):
        [record] = (incident for incident in query("incidents") if f"job/{application}-web" in incident["harms"])
        assert record["cause"] == "service down" and "Bad file" not in json.dumps(record), record


def test() -> None:
    machines = start_cluster(3, "--jobs", "--heal=false", "--allow-everybody=true", "--job-offer=cores=4,memory=4GiB", is_apart=True)
    chat = Chat()
    chat.add("ops")

    def lost_machine() -> None:
        lose_machine(machines, chat)

    def restart_during_an_incident() -> None:
        restart_hung_services(chat)

    run_cases(lost_machine, restart_during_an_incident)


main(test)
