#!/usr/bin/env python3
"""Runs the tests of Consul's Go API package against Synod: consul_api.py SYNOD DIRECTORY [PATTERN].

The tests start the program `consul` from PATH. Under that name, this script starts one Synod node instead.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

#: The tests of keys, sessions, locks, the catalog, health, and the agent's services and checks.
SELECTED = (
    "^TestAPI_(Client(PutGet|List|Delete|CAS|Watch|Keys|Acquire)|KV|Lock|Semaphore|Session|Health|Catalog|Status"
    "|Agent(Self|Members|Service|Check|SetTTL|UpdateTTL|EnableTag|Health|Script)|(Service|Node)Maintenance)"
)

#: Why tests fail, with their names.
KNOWN_FAILURES = {
    "they test the service mesh or its gateways": """
        AgentServices_ExternalConnectProxy AgentServices_SidecarService CatalogConnect CatalogConnectNative
        CatalogConnect_Filter CatalogGatewayServices_Ingress CatalogGatewayServices_Terminating
        CatalogServiceUnmanagedProxy HealthConnect HealthConnect_Filter HealthIngress""",
    "their test data include services of the mesh": """
        CatalogNode CatalogNodeServiceList CatalogNode_Filter CatalogNodes_Filter CatalogRegistration
        CatalogService_Filter HealthChecks_Filter HealthNode_Filter HealthService_Filter HealthState_Filter""",
    "they set the node's ID or Meta in Consul's configuration file": """
        CatalogNodes CatalogNodes_MetaFilter CatalogService_NodeMetaFilter CatalogServices_FilterExpr_NodeMeta
        CatalogServices_NodeMetaFilter HealthChecks_NodeMetaFilter HealthService_NodeMetaFilter HealthState_NodeMetaFilter""",
    "they need script checks, Docker checks or Unix sockets": "AgentChecks_Docker AgentScriptCheck AgentServiceSocket",
    "it joins another datacenter": "AgentMembersOpts",
    "it expects a hit in the agent's cache": "CatalogServiceCached",
    "it expects the exact ContentHash and fields of Consul's answer": "AgentService",
}


def act_as_consul(args: list[str]) -> None:
    if args[0] == "version":
        print(json.dumps({"Version": "1.8.0"}))
        return
    config = json.loads(Path(args[2]).read_text())
    url = {name: f"http://127.0.0.1:{port}" for name, port in config["ports"].items()}
    flags = {
        "name": config["node_name"],
        "data-dir": config["data_dir"],
        "listen-consul-urls": url["http"],
        "listen-client-urls": url["grpc"],
        "advertise-client-urls": url["grpc"],
        "listen-http-urls": "",
        "listen-peer-urls": url["server"],
        "initial-advertise-peer-urls": url["server"],
        "initial-cluster": f"{config['node_name']}={url['server']}",
        "monitor": "false",
    }
    synod = os.environ["CONSUL_STAND_IN"]
    os.execv(synod, [synod, "server", *(f"--{name}={value}" for name, value in flags.items())])


def run_tests(synod: str, directory: Path, pattern: str) -> bool:
    with tempfile.TemporaryDirectory() as scratch:
        stand_in = Path(scratch, "consul")
        stand_in.write_text(f'#!/bin/sh\nexec "{sys.executable}" "{Path(__file__).resolve()}" "$@"\n')
        stand_in.chmod(0o755)
        variables = {"PATH": f"{scratch}:{os.environ['PATH']}", "TMPDIR": scratch, "CONSUL_STAND_IN": synod}
        command = [str(directory / "api.test"), "-test.v", "-test.parallel=4", f"-test.run={pattern}"]
        done = subprocess.run(command, cwd=directory / "api", env=variables, capture_output=True, text=True, check=False)
    log = directory / "output.txt"
    log.write_text(done.stdout + done.stderr)
    started = re.findall(r"^=== RUN +TestAPI_(\w+)$", done.stdout, re.MULTILINE)
    results = {name: result for result, name in re.findall(r"^--- (\w+): TestAPI_(\w+)", done.stdout, re.MULTILINE)}
    reasons = {name: reason for reason, names in KNOWN_FAILURES.items() for name in names.split()}
    failed = [name for name in started if results.get(name, "FAIL") == "FAIL"]
    counts = Counter(results.values())
    print(f"Of {len(started)} tests, {counts['PASS']} pass, {counts['SKIP']} skip themselves and {len(failed)} fail.")
    for reason, count in Counter(reasons[name] for name in failed if name in reasons).items():
        print(f"{count:4}  {reason}")
    surprises = [name for name in started if (name in failed) != (name in reasons)]
    for name in surprises:
        print(f"unexpected: TestAPI_{name} {'fails' if name in failed else 'passes'}; see {log}")
    return bool(started) and not surprises


if __name__ == "__main__":
    if "CONSUL_STAND_IN" in os.environ:
        act_as_consul(sys.argv[1:])
    else:
        sys.exit(not run_tests(sys.argv[1], Path(sys.argv[2]), sys.argv[3] if len(sys.argv) > 3 else SELECTED))
