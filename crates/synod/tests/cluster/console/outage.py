"""outage.py PID PID PID: kills the three nodes one by one, and reads the console of the first, which dies last."""

import atexit
import json
import os
import signal
import subprocess
import sys

from browser import Browser, synod, wait_for

PIDS = dict(zip(("n0", "n1", "n2"), map(int, sys.argv[1:]), strict=True))


def kill(node: str) -> None:
    os.kill(PIDS[node], signal.SIGKILL)


def dialog_closes_with_its_page(page: Browser) -> None:
    page.open("#applications")
    page.expect(".title a[href*='tab=what-if']")
    page.click(".card h2 a")
    page.click("[data-action=scale]")
    page.expect("dialog[open]")
    page.run("history.back()")
    wait_for("the dialog's end", lambda: not page.texts("dialog[open]"))


def dead_machine_names_its_tasks(page: Browser) -> None:
    page.open("#nodes/n2")
    page.expect(".machine-tasks tr", "runs on n2", 60)
    kill("n2")

    page.expect(".machine-tasks h2", "What it ran", 60)
    page.expect(".machine-tasks tr:has([href*='services/web']):has(.good)", "runs on n", 120)
    assert "runs on n2" not in page.expect(".machine-tasks")
    page.check_layouts("dead-machine")

    def outage() -> str | None:
        incidents = map(json.loads, synod("incidents", "--output=json").splitlines())
        return next((one["id"] for one in incidents if "node/n2" in one["harms"]), None)

    page.open(f"#incidents/{wait_for('the incident', outage, 120)}")
    page.expect(".machine-tasks tr:has([href*='services/web'])", "runs on n")
    page.check_layouts("dead-machine-incident")

    page.open("#machines?range=300")
    page.expect(".legend", "n0")

    def figures() -> list[str]:
        return [one for one in page.texts(".legend > span") if one.startswith("n2 ") and "no data" not in one]

    wait_for("the end of n2's values", lambda: not figures(), 60, lambda: str(figures()))
    page.check_layouts("dead-machine-legend")


def lost_quorum_comes_first(page: Browser) -> None:
    page.open("#applications")
    page.expect(".open-incidents")
    page.expect(".service-map .good")
    assert not page.texts("#outage section")
    kill("n1")

    page.expect("#outage", "no quorum", 60)
    page.check_layouts("no-quorum")
    for fragment, part in (("#machines", ".workers"), ("#services", "#page"), ("#applications", "#page"), ("#jobs", "#page"), ("#services/web", "#page")):
        page.run(f"location.hash = {json.dumps(fragment)}")
        page.expect(f"{part} .warn", "last known")
        assert not page.texts(f"{part} .good"), (fragment, page.texts(f"{part} .good"))


def dead_console_links_to_the_others(page: Browser) -> None:
    page.run("location.hash = '#query?find=up'")
    page.expect("h1", "Query")
    kill("n0")

    page.expect("#outage", "The node n0 has not answered since")
    assert sorted(page.texts("#outage a[href$='/console#query?find=up']")) == ["n1", "n2"], page.texts("#outage a")
    page.run("location.hash = '#applications'")
    page.expect("#page", "The node does not answer")
    page.check_layouts("dead-console")


for service, options in (("cart", ["--needs=stock"]), ("stock", [])):
    atexit.register(subprocess.Popen([os.environ["SYNOD"], "service", "register", service, *options], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL).kill)
synod("deploy", "web", "--count=3", "--no-port", "--cores=0.05", "--memory=32MiB", "--min-healthy-time=1s", "--command", "sleep", "600")
with Browser() as browser:
    dialog_closes_with_its_page(browser)
    dead_machine_names_its_tasks(browser)
    lost_quorum_comes_first(browser)
    dead_console_links_to_the_others(browser)
