"""scenarios.incidents.reports SYNOD PEERS a|b [NUMBER...]: prints each fault's truth beside the verdict of `synod explain`.

The faults of a set have the numbers 1 to 12. The scenario fails only if one could not be produced: a reader grades the verdicts.
"""

## by hand: it measures the diagnosis, and asserts only that each fault did harm

import json
import os
import random
import subprocess
import sys
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from reference.push import Registry

from scenarios.harness.base import SYNOD, key_pair, main, run, start, start_cluster, synod
from scenarios.incidents.reports import set_a, set_b
from scenarios.incidents.reports.sites import BALANCER, VOLUMES, Site, background
from scenarios.year import images

WAVES = {"a": set_a.WAVES, "b": set_b.WAVES}[sys.argv[3]]
FAULTS = [fault for wave in WAVES for fault in wave]
#: They say nothing about the faults, and are part of no word in a verdict.
NAMES = ["acacia", "birch", "cedar", "dogwood", "ebony", "ginkgo", "hazel", "juniper", "larch", "maple", "poplar", "rowan"]
IMAGES = [images.BY_NAME[name] for name in ("wordpress", "mariadb", "gitea")]
BASELINE_SECONDS, SETTLING_SECONDS, LIMIT_SECONDS = 120, 20, 100
BEGAN = time.monotonic()
#: One poll serves all sites, to spare the node.
LATEST: dict[str, Any] = {"incidents": []}


def say(*lines: str) -> None:
    sys.stdout.write(f"[{time.monotonic() - BEGAN:.0f} s] " + "\n".join(lines) + "\n")


def label(site: Site) -> str:
    return f"{sys.argv[3]} {NAMES.index(site.name) + 1} ({site.name})"


def poll() -> None:
    while True:
        with suppress(AssertionError, ValueError):
            LATEST.update(json.loads(synod("explain", "--output=json")))
        time.sleep(4)


def incidents(site: Site) -> list[str]:
    return [text for one in LATEST["incidents"] if site.name in (text := f"{one.get('node')}: {one.get('what')}")]


def logs(site: Site) -> str:
    text = "".join(synod("logs", "--tail=6", f"{site.name}/{service}", check=False) for service in site.services)
    return "\n".join(line[:300] for line in text.splitlines())


def prepare(site: Site) -> None:
    site.configure()
    site.deploy()
    site.install()
    for path in site.paths:
        site.expect(path, 30)


def verdict(site: Site) -> list[str]:
    whole = json.loads(synod("explain", "--timeout=30", "--output=json"))
    lines = [f"summary: {whole.get('summary')}"]
    del whole["nodes"]
    for key, value in whole.items():
        for item in value if isinstance(value, list) else [value]:
            if site.name in (text := json.dumps(item, indent=1, ensure_ascii=False)):
                lines.append(f"{key}: {text}")
    return [*lines, "--- explain service", synod("explain", "service", f"{site.name}-{site.front}", check=False)]


def play(site: Site) -> None:
    earlier, began = incidents(site), time.monotonic()
    site.strike()
    struck = time.monotonic()
    noticed: float | None = None
    while (elapsed := time.monotonic() - struck) < LIMIT_SECONDS:
        if noticed is None and incidents(site):
            noticed = elapsed
        # An incident from before the fault must not cut the wait short.
        if not earlier and noticed is not None and elapsed > noticed + SETTLING_SECONDS and site.harm(began, struck)[0]:
            break
        time.sleep(1)
    is_harmed, harm = site.harm(began, struck)
    say(
        f"===== {label(site)}",
        f"place: {site.place}\ncause: {type(site).__doc__}\nlogged: {site.is_logged}\nnight: {site.is_night}\nreport: {site.report}",
        f"harmed: {is_harmed}; {harm}",
        f"first incident: {'none' if noticed is None else f'after {noticed:.0f} s'}; open before the fault: {earlier}",
        f"introducing it took {struck - began:.0f} s; load average: {os.getloadavg()[0]:.1f}",
        "--- verdict",
        *verdict(site),
        "--- last log lines",
        logs(site),
    )
    assert is_harmed, harm


def retire(site: Site) -> None:
    site.ended.set()
    site.cleanup.close()
    with suppress(AssertionError, subprocess.TimeoutExpired):
        site.deploy("--down")


def together(step: Callable[[Site], None], sites: list[Site]) -> list[Site]:
    """Returns the sites for which the step has succeeded."""

    def attempt(site: Site) -> bool:
        try:
            step(site)
        except Exception:
            say(f"NOT PRODUCED: {label(site)}", traceback.format_exc(), logs(site))
            return False
        return True

    with ThreadPoolExecutor(6) as pool:
        return [site for site, is_done in zip(sites, pool.map(attempt, sites), strict=True) if is_done]


def test() -> None:
    # The containers' users read the files that this script writes.
    os.umask(0o022)
    numbers = [int(number) for number in sys.argv[4:]] or list(range(1, len(FAULTS) + 1))
    sites = [FAULTS[number - 1](NAMES[number - 1]) for number in numbers]
    # Twelve installations would queue for one disk.
    VOLUMES.mkdir(parents=True)
    run("mount", "-t", "tmpfs", "-o", "size=8G", "volumes", VOLUMES)
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=20,memory=16GiB", is_apart=True)
    start("balancer", *machine.enter, SYNOD, "proxy", f"--public-listen={BALANCER}")
    registry = Registry(f"{machine.address}:9000", *key_pair())
    for image in IMAGES:
        images.push(image, registry)
    say("installing")
    ready = together(prepare, sites)
    assert ready, "no site has started"
    for site in sites:
        if site not in ready:
            background(retire, site)
            continue
        for visitor in range(1 if site.is_night else 3):
            background(site.browse, visitor + random.random())
    say(f"recording a baseline of {len(ready)} sites")
    time.sleep(BASELINE_SECONDS - 5)
    background(poll)
    time.sleep(5)
    say("before any fault:", synod("explain", check=False))
    produced: list[Site] = []
    for wave in WAVES:
        if members := [site for site in ready if type(site) in wave]:
            produced += together(play, members)
            say("===== at the end of the wave:", synod("explain", check=False))
            for site in members:
                background(retire, site)
            time.sleep(5)
    missing = [label(site) for site in sites if site not in produced]
    assert not missing, f"not produced: {missing}"


for recipe in IMAGES:
    images.build(recipe)
main(test)
