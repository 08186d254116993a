"""probes.py SYNOD PEERS: compares what containers see under Docker and under Synod."""

## needs: curl iptables jlink nft peers/compose-env/bin/docker-compose peers/deb/containerd peers/deb/docker.io peers/deb/runc peers/deb/tini
## test: containers_see_what_they_see_under_docker

import os
import subprocess
import sys
from pathlib import Path

from scenarios.harness.base import COMPOSE, SYNOD, TESTS, main, packaged, run, start_cluster, start_docker, synod
from scenarios.harness.judge import OUTSIDE, REFERENCE

PROBES = TESTS / "probes"


def test() -> None:
    Path("bin").mkdir()
    Path("bin/synod").symlink_to(SYNOD)
    Path("bin/docker-init").symlink_to(packaged("tini", "usr/bin/tini-static"))
    os.environ["PATH"] = f"{Path('bin').resolve()}:{os.environ['PATH']}"
    run(PROBES / "image.sh", packaged("busybox-static", "bin/busybox"), Path("image").resolve())

    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True)
    key = synod("object", "key", "--output=json")
    run(sys.executable, REFERENCE / "push.py", f"{machine.address}:9000", "image/image.tar", input=key)
    start_docker(enter=machine.enter)
    run("docker", "load", "--input", "image/image.tar")
    subprocess.run([PROBES / "compare.sh", machine.address, OUTSIDE, COMPOSE], check=True)


main(test)
