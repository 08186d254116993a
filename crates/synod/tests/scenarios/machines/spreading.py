"""spreading.py SYNOD PEERS: after `synod machine reboot`, each machine has one instance again, and no request has failed.

A volume with a standby has moved only once.
"""

## needs: curl nft ssh systemd-nspawn peers/deb/busybox-static peers/deb/libwrap0 peers/deb/openssh-server peers/deb/runc peers/deb/tini
## test: instances_spread_out_after_a_rolling_reboot

import threading
import time
from concurrent.futures import ThreadPoolExecutor

from scenarios.harness.base import get, main, wait_for
from scenarios.harness.booted import Booted, machines
from scenarios.harness.judge import build_images
from scenarios.harness.laptop import INIT, connect
from scenarios.machines.life import push_images, query

HOST = "site.example"
COMPOSE = """
name: site
services:
  web:
    image: reference/app-s3:1
    pull_policy: never
    entrypoint: [python3, -m, http.server]
    command: ["8000"]
    stop_signal: SIGINT
    deploy: { replicas: 3, update_config: { monitor: 1s, order: start-first } }
    x-synod: { hosts: [site.example], port: 8000 }
  store:
    image: reference/app-s3:1
    pull_policy: never
    entrypoint: [python3, -m, http.server]
    command: ["8000"]
    stop_signal: SIGINT
    volumes: ["data:/data"]
volumes:
  data:
    x-synod: { standby: { interval: 5s } }
"""


def visit(machine: Booted, stop: threading.Event) -> None:
    wait_for("its balancer", lambda: get(machine.address, "/", HOST), 120)
    while not stop.wait(0.1):
        get(machine.address, "/", HOST)


def test() -> None:
    with machines("laptop", *"abc") as (laptop, *cluster), ThreadPoolExecutor() as pool:
        connect(laptop, *cluster)
        laptop.run(f"{INIT} --yes")
        push_images(cluster[0], ARCHIVES)
        laptop.write("/root/compose.yaml", COMPOSE)
        laptop.run("synod deploy")
        wait_for("the standby", lambda: any((volume.get("standby") or {}).get("copied_ms") for volume in query(laptop, "volume list")), 90)
        laptop.refuses("synod machine replace nobody root@c --yes", "has no machine")
        reboot, stop, visits = pool.submit(laptop.run, "synod machine reboot --yes 2>&1"), threading.Event(), None
        try:
            while not reboot.done():
                for halted in [one for one in cluster if one.container.poll() is not None]:
                    halted.init = 0
                    halted.power_off()
                    halted.boot()
                    # The first machine stays up from here on.
                    visits = visits or pool.submit(visit, halted, stop)
                time.sleep(1)
        finally:
            stop.set()
        print(reboot.result())
        assert visits and "to an emptier machine" in reboot.result()
        visits.result()
        assert sorted(one["node"] for one in query(laptop, "ps web")) == list("abc")
        assert reboot.result().count("s of downtime") == 1


ARCHIVES = build_images("app-s3")
main(test)
