"""scenarios.console.plans SYNOD PEERS [CASE...]: each dialog shows the plan of `--dry-run`, and then that happens, on one node."""

## needs: chromium peers/deb/busybox-static peers/deb/runc
## test: console_dialogs_show_the_plan_that_is_carried_out

import json
import re
from functools import partial, update_wrapper
from pathlib import Path

from scenarios.console.tab import OVERFLOW, PHONE, Tab
from scenarios.harness.base import SYNOD, key_pair, main, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, box, push_box, serve
from scenarios.harness.cases import run_cases

NODE = "127.0.0.1"
SECRET = "hunter2"
CONFIRM = "--confirm=production"
#: The lines of the dialog's plan, in the command's order.
PLAN_LINES = ".plan > p:not(.quiet), .plan .steps > li > span, .plan .steps li li"


def deploy(mode: str, password: str, *hosts: str) -> None:
    variables = {"MODE": mode, "DB_PASSWORD": f"{SECRET}-{password}"}
    services = {
        "web": box(f"mkdir /www; echo hello >/www/index.html; {serve('/www')}", environment=variables) | {"x-synod": {"port": 80, "hosts": hosts}},
        "worker": box(IDLE, environment=variables),
    }
    services = {name: service | {"image": "box:1", "pull_policy": "never"} for name, service in services.items()}
    file = {"name": "shop", "services": services, "x-synod": {"environments": {"production": {"protected": True}}}}
    Path("shop/compose.yaml").write_text(json.dumps(file))
    synod("deploy", "--env=production", "--min-healthy-time=1s", CONFIRM, cwd="shop")


def variables_of(service: str) -> dict[str, str]:
    return dict(line.split("=", 1) for line in synod("env", service).splitlines())


def words(line: str) -> str:
    """Drops what only one of the two interfaces adds: marks, and a step's summary of its settings."""
    return re.sub(r"^(\S+: update) \(.*\)$", r"\1", line.removeprefix("synod: ").replace("`", "").strip())


def read_plan(tab: Tab, name: str) -> list[str]:
    """Returns the lines of the plan, after comparing them with the dry run of the command that the dialog shows."""
    tab.expect(".plan")
    lines = [words(line) for line in tab.texts(PLAN_LINES)]
    print(name, *lines, sep="\n  ")
    tab.save_screenshot(name)
    assert not tab.apply(OVERFLOW, PHONE[0]) and SECRET not in " ".join(lines), lines

    command = tab.expect("#command code").split()[1:]
    if command[0] == "rollback":
        *printed, last = synod(*command, "--dry-run", check=False).splitlines()
        assert "dry run" in last and lines == [words(line) for line in printed], (lines, printed, last)
    return lines


def type_into(tab: Tab, field: str, text: str) -> None:
    tab.see(f"#inputs [name={field}]")
    tab.run(f"document.querySelector('#inputs [name={field}]').select()")
    tab.call("Input.insertText", text=text)


def finish(tab: Tab) -> None:
    is_done = "!document.querySelector('#question').open || document.querySelector('#outcome').textContent.includes('Done')"
    wait_for("the end of the action", lambda: tab.run(is_done), 60)
    tab.click("#cancel")


def confirm_protected(tab: Tab) -> None:
    tab.tap("#do")
    type_into(tab, "confirm", "shop")
    tab.tap("#do")


def expect_releases(tab: Tab, page: str, *expected: str) -> None:
    def rows() -> list[str]:
        return [" ".join(re.findall(r"\w+", row)) for row in tab.texts(".releases .row-name")]

    def are_shown() -> bool:
        assert rows() == list(expected), rows()
        return True

    tab.go(f"{page}?tab=releases")
    wait_for("the releases", are_shown)
    assert not re.search(r"\b[Vv]ersion|\bv\d", tab.text()), tab.text()


def service_rollback(tab: Tab) -> None:
    deploy("first", "old", "shop.test")
    deploy("second", "new", "shop.test", "new.test")
    tab.open("#services/shop-web")
    tab.tap(".title button", "Roll back")
    lines = read_plan(tab, "service-rollback")
    assert "env.MODE: second -> first" in lines and any("DB_PASSWORD keeps" in line for line in lines), lines

    tab.tap("#do")
    type_into(tab, "confirm", "blog")
    tab.tap("#do")
    tab.see("#outcome", "protected")
    tab.save_screenshot("protected")
    assert variables_of("shop/web")["MODE"] == "second"
    type_into(tab, "confirm", "shop")
    tab.tap("#do")
    finish(tab)

    assert variables_of("shop/web") == {"MODE": "first", "DB_PASSWORD": f"{SECRET}-new"}
    expect_releases(tab, "#services/shop-web", "Release 3 current", "Release 2 rolled back", "Release 1 earlier")
    expect_releases(tab, "#applications/shop", "Release 3 current", "Release 2 web rolled back", "Release 1 earlier")
    tab.save_screenshot("releases")


def application_rollback(tab: Tab) -> None:
    tab.open("#applications/shop?tab=releases")
    tab.tap(".releases button", "Roll back to 1")
    lines = read_plan(tab, "application-rollback")
    assert "shop-worker: update" in lines and "shop-web: update" not in lines, lines
    assert any(line.startswith("route new.test") for line in lines) and any("DB_PASSWORD keeps" in line for line in lines), lines

    # A colleague is faster.
    synod("env", "shop/web", "DEBUG=1", CONFIRM)
    confirm_protected(tab)
    tab.see("#outcome", "nothing was changed")
    tab.see(".plan", "env.DEBUG")
    assert variables_of("shop/worker")["MODE"] == "second"
    assert "shop-web: update" in read_plan(tab, "stale-plan")

    tab.tap("#do")
    finish(tab)
    for service in ("shop/web", "shop/worker"):
        assert variables_of(service) == {"MODE": "first", "DB_PASSWORD": f"{SECRET}-new"}
    assert "new.test" not in synod("route", "list")


def service_without_an_application(tab: Tab) -> None:
    synod("deploy", "lone", "--no-port", "--min-healthy-time=1s", "--env=MODE=first", "--command", "sleep", "900")
    tab.open("#services/lone?tab=settings")
    tab.tap("[data-action=set-variable]", "Change")
    type_into(tab, "value", "second")
    tab.see(".plan", "second")
    assert read_plan(tab, "variable") == ["lone: update", "env.MODE: first -> second"]
    tab.tap("#do")
    finish(tab)
    assert variables_of("default/lone") == {"MODE": "second"}

    synod("restart", "default/lone")
    expect_releases(tab, "#services/lone", "Release 2 current", "Release 1 earlier")
    tab.tap(".title button", "Roll back")
    assert "env.MODE: second -> first" in read_plan(tab, "lone-rollback")
    tab.tap("#do")
    finish(tab)
    assert variables_of("default/lone") == {"MODE": "first"}
    expect_releases(tab, "#services/lone", "Release 3 current", "Release 2 rolled back", "Release 1 earlier")


def failed_rollback(tab: Tab) -> None:
    """The earlier release needs a file that is gone."""
    flag = Path("flag").resolve()
    flag.touch()
    for script in (f"test -e {flag} && exec sleep 900", "exec sleep 900"):
        synod("deploy", "fragile", "--no-port", "--min-healthy-time=1s", "--command", "sh", "-c", script)
    flag.unlink()

    tab.open("#services/fragile")
    tab.tap(".title button", "Roll back")
    read_plan(tab, "failing-rollback")
    tab.tap("#do")
    tab.see("#outcome .bad", seconds=60)
    tab.click("#cancel")
    expect_releases(tab, "#services/fragile", "Release 3 failed", "Release 2 current", "Release 1 earlier")
    tab.save_screenshot("failed-rollback")
    tab.go("#services/fragile")
    tab.see("[data-tile=Release]", "release 3 has failed")


def test() -> None:
    start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB")
    push_box(f"{NODE}:9000", key_pair())
    start("balancer", SYNOD, "proxy", "--public-listen=127.0.0.1:80")
    Path("shop").mkdir()
    tab = Tab(f"http://{NODE}:2379", [])
    with tab:
        tab.resize(*PHONE)
        cases = [service_rollback, application_rollback, service_without_an_application, failed_rollback]
        run_cases(*(update_wrapper(partial(case, tab), case) for case in cases))
    assert not tab.findings, tab.findings


main(test)
