"""scenarios.incidents.episodes SYNOD PEERS: a lost machine and the services that it harms are one story in the chat."""

import json
from collections import Counter
from typing import Any

from scenarios.harness.base import Machine, main, run, start_cluster, synod
from scenarios.incidents.site import SMALL, Chat

#: With one more than there are machines, two must share one.
APPLICATIONS = ("blog", "chat", "shop", "wiki")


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
        chat.wait(f"node/{name}", f"also: The service {victim}", 150)
    chat.wait(f"node/{name}", "synod volume recover", 90)

    run("ip", "link", "set", name, "up")
    machine.node.wait()
    machine.boot()
    chat.wait(f"node/{name}", "Resolved", 180)

    assert not chat.about("job/") and len(chat.about("node/")) <= 3, chat.about("")
    recorded = {harm for incident in query("incidents") for harm in incident["harms"]}
    assert {f"job/{victim}" for victim in victims} <= recorded, recorded


def test() -> None:
    machines = start_cluster(3, "--jobs", "--heal=false", "--allow-everybody=true", "--job-offer=cores=4,memory=4GiB", is_apart=True)
    chat = Chat()
    chat.add("ops")
    lose_machine(machines, chat)


main(test)
