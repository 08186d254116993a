"""Clusters that know their users, by password or by certificate."""

import os

from scenarios.harness.base import STOP_AT_EXIT, SYNOD, start, synod, wait_for

SECURE_ADDRESS = "127.0.0.2"
#: The variables that make a command root in the cluster of `start_secure`.
AS_ROOT = {"SYNOD_ENDPOINTS": f"{SECURE_ADDRESS}:2379", "SYNOD_CLUSTER_FILE": "cluster.pem"}


def start_secure(*options: str) -> None:
    """Starts a single node with a cluster file."""
    urls = [f"--listen-{api}-urls=https://{SECURE_ADDRESS}:{port}" for api, port in (("client", 2379), ("peer", 2380))]
    settings = ["--name=secure", "--listen-http-urls=", "--cluster-file=cluster.pem"]
    STOP_AT_EXIT.append(start("secure", SYNOD, "server", *urls, *settings, *options))
    wait_for("the node", lambda: synod("put", "ready", "1", env=os.environ | AS_ROOT))


def enable_passwords() -> None:
    """Later commands run as root, unless they name another user."""
    synod("user", "add", "root", input="root\n")
    synod("auth", "enable")
    os.environ["SYNOD_USER"] = "root:root"


def add_team(name: str) -> str:
    """Adds a user, and a role of that name without rights. Returns the option that logs the user in."""
    synod("user", "add", name, input=f"{name}\n")
    synod("role", "add", name)
    synod("user", "grant-role", name, name)
    return f"--user={name}:{name}"
