"""scenarios.compose.seed SYNOD PEERS: a service without `restart` that exits with 0 runs once, as under Docker."""

## needs: peers/deb/busybox-static
## test: seed_without_a_restart_policy_runs_once

import time

from scenarios.data.volumes import cluster, deploy, shell
from scenarios.harness.base import SCALE, main, wait_for
from scenarios.harness.boxes import IDLE, box


def test() -> None:
    cluster(1)
    # The seed outlasts the deployment, which therefore succeeds whatever follows its exit.
    seed = "echo seeded >/data/table; until [ -e /data/go ]; do sleep 0.2; done; echo run >>/data/runs"
    deploy({"db": box(IDLE, "data:/data"), "seed": box(seed, "data:/data")}, data={})
    shell("db", "touch /data/go")
    wait_for("the seed", lambda: shell("db", "cat /data/runs"))
    shell("db", "echo order >>/data/table")
    time.sleep(10 * SCALE)
    runs, rows = (shell("db", f"cat /data/{name}").split() for name in ("runs", "table"))
    assert (runs, rows) == (["run"], ["seeded", "order"]), f"the seed ran {len(runs)} times, and left {rows}"


if __name__ == "__main__":
    main(test)
