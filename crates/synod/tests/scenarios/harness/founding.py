"""The shortest way from booted machines to a cluster."""

import json
import os
import re

from reference.push import Registry

from scenarios.harness.booted import DOWNLOAD, Booted


def found(first: Booted, *others: Booted, init: str = f"{DOWNLOAD} init --yes") -> Registry:
    """Runs `synod init` and `synod join`, and returns the cluster's registry."""
    tokens = re.findall(r"^ +synod join (\S+)$", first.run(init), re.MULTILINE)
    for machine in others:
        machine.run(f"{DOWNLOAD} join --yes {tokens[0]}")
    pair = json.loads(first.run("synod object key --output json"))
    os.environ["SSL_CERT_FILE"] = str(first.root / "etc/synod/cluster.pem")
    return Registry(f"https://{first.address}:{first.s3_port()}", pair["access_key"], pair["secret_key"])
