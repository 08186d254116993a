"""Starts the nodes of the shipped manifests, with their own commands and variables, and the image's user.

Each gets a network namespace, and directories in place of its mounts.
"""

import json
import os
import re
import shutil
from pathlib import Path
from typing import Any

from scenarios.harness.base import PEERS, ROOT, STOP_AT_EXIT, SYNOD, Machine, run, start, wait_for

IMAGE_USER = 65532
TO_JSON = "import json, sys, yaml; json.dump(list(yaml.safe_load_all(sys.stdin)), sys.stdout)"


def documents(name: str) -> Any:
    return json.loads(run(PEERS / "patroni/bin/python", "-c", TO_JSON, input=(ROOT / "deploy" / name).read_text()))


class Container:
    def __init__(self, enter: list[str], variables: dict[str, str], mounts: dict[str, str]) -> None:
        """`mounts` has the name of the volume at each path."""
        self.dirs = {path: str(Path(name).resolve()) for path, name in mounts.items()}
        for directory in self.dirs.values():
            os.makedirs(directory, exist_ok=True)
            os.chown(directory, IMAGE_USER, IMAGE_USER)

        # The binary's own directory may be closed to this user.
        os.chmod(".", 0o755)
        if not Path("synod").exists():
            Path("synod").touch()
            run("mount", "--bind", SYNOD, "synod")

        user = ["setpriv", f"--reuid={IMAGE_USER}", f"--regid={IMAGE_USER}", "--clear-groups"]
        settings = [f"{name}={self.locate(value)}" for name, value in variables.items()]
        self.prefix = [*enter, *user, "env", "-i", "-C", self.dirs["/data"], "AWS_EC2_METADATA_DISABLED=true", *settings]

    def locate(self, text: str) -> str:
        return next((own + text.removeprefix(path) for path, own in self.dirs.items() if text.startswith(path)), text)

    def command(self, *args: str) -> list[str]:
        return [*self.prefix, str(Path("synod").resolve()), *map(self.locate, args)]


def start_nodes(nodes: dict[str, tuple[dict[str, str], dict[str, str]]]) -> list[Machine]:
    """Takes the variables and the mounts by host name."""
    machines = [Machine(number, is_apart=True) for number in range(1, len(nodes) + 1)]
    Path("hosts").write_text("".join(f"{one.address} {name}\n" for one, name in zip(machines, nodes, strict=True)))
    run("mount", "--bind", "hosts", "/etc/hosts")

    containers = [Container(one.enter, *node) for one, node in zip(machines, nodes.values(), strict=True)]
    for machine, container in zip(machines, containers, strict=True):
        machine.node = start(machine.name, *container.command("server"))
        STOP_AT_EXIT.append(machine.node)

    # The image's health check, and the manual's first command.
    wait_for("the nodes", lambda: [run(*one.command("status", "--ready")) for one in containers], 60)
    run(*containers[0].command("put", "greeting", "hello"))
    return machines


def start_compose() -> Machine:
    def mounts(service: Any) -> dict[str, str]:
        return {text.split(":")[1]: text.split(":")[0] for text in service["volumes"]}

    services = documents("compose.yaml")[0]["services"]
    first = services.pop("cluster-file")
    # It runs at each `docker compose up`.
    for _ in range(2):
        run(*Container([], {}, mounts(first)).command(*first["command"]))

    assert all(port.startswith("127.0.0.1:") for one in services.values() for port in one["ports"])
    return start_nodes({name: (one["environment"], mounts(one)) for name, one in services.items()})[0]


def start_kubernetes() -> Machine:
    (spec,) = (one["spec"] for one in documents("kubernetes.yaml") if one["kind"] == "StatefulSet")
    (container,) = spec["template"]["spec"]["containers"]
    (secret,) = (one["name"] for one in spec["template"]["spec"]["volumes"] if "secret" in one)
    Path(secret).mkdir()
    run(SYNOD, "admin", "cluster-file", f"{secret}/cluster.pem")
    shutil.chown(f"{secret}/cluster.pem", IMAGE_USER)

    def pod(name: str) -> tuple[dict[str, str], dict[str, str]]:
        fields = {"metadata.name": name, "metadata.namespace": "team"}
        variables: dict[str, str] = {}
        for one in container["env"]:
            value = one.get("value") or fields[one["valueFrom"]["fieldRef"]["fieldPath"]]
            variables[one["name"]] = re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], value)
        return variables, {one["mountPath"]: secret if one["name"] == secret else name for one in container["volumeMounts"]}

    names = [f"synod-{number}" for number in range(spec["replicas"])]
    first = start_nodes({f"{name}.{spec['serviceName']}": pod(name) for name in names})[0]

    probe = container["readinessProbe"]["httpGet"]
    (port,) = (one["containerPort"] for one in container["ports"] if one["name"] == probe["port"])
    run("curl", "-fsS", "--insecure", f"{probe['scheme']}://{first.address}:{port}{probe['path']}")
    for name in ("synod", "synod.team.svc"):
        run("curl", "-fsS", "--cacert", f"{secret}/cluster.pem", "--resolve", f"{name}:2379:{first.address}", f"https://{name}:2379/version")
    return first
