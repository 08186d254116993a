"""Every page, tab and kind of dialog, on a phone and on a desktop, light and dark."""

from scenarios.console.stage import OWNER, ROOT, VIEWER, Stage
from scenarios.console.tab import DESKTOP, PHONE, Tab

#: The pages that the menu does not always list. Their tabs are found on them.
DETAILS = """#applications/shop #services/shop-web #jobs/shop-report #account #nodes/a #dashboards/synod-cluster
    #query?find=synod_task_threads #keys/greeting #objects #zookeeper #consul""".split()
#: Of each of these lists, the first item is opened too.
LISTS = ["#incidents", "#alerts", "#cells", "#objects"]
TEAM_MENU = ["Applications", "Logs", "Explore", "Dashboards", "Query", "Alerts", "Timeline"]
OPENERS = "#page button[aria-haspopup=dialog]"
#: Actions whose dialog is a plain question, as that of `stop-application` is.
PLAIN = "restart-application stop restart run-schedule rerun maintenance-on unset-variable backup ignore-error compact".split()
#: Dialogs that the tour must come across.
EXPECTED = {"stop-application", "scale", "set-variable", "set-secret", "restore", "save-panel"}
HASHES = "(selector) => [...document.querySelectorAll(selector)].map((link) => link.getAttribute('href'))"
OPEN_ANOTHER = """(selector, seen) => {
  const kind = (button) => button.dataset.action ?? button.textContent;
  const next = [...document.querySelectorAll(selector)].find((button) => !seen.includes(kind(button)));
  next?.click();
  return next && kind(next);
}"""


def inspect_with_dialogs(tab: Tab, name: str, seen: set[str]) -> None:
    tab.inspect(name)
    while kind := tab.apply(OPEN_ANOTHER, OPENERS, list(seen)):
        seen.add(kind)
        try:
            # A dialog that shows a plan can be confirmed only once its fields are filled in.
            tab.see("dialog[open] button:not([type=button]), dialog[open] :invalid button", seconds=60)
            assert not tab.texts(".in-progress"), "the page reports work that nobody has confirmed"
            tab.inspect(f"dialog-{kind}")
        except AssertionError as error:
            tab.note(f"the dialog of {kind}: {tab.texts('dialog[open]')} {error}")
        tab.run("document.querySelector('dialog[open]')?.close()")


def tour(tab: Tab) -> None:
    tab.resize(*DESKTOP)
    tab.go("#now")
    tab.see("#pages a", "Locks")
    pages, seen = list(dict.fromkeys([*DETAILS, *tab.apply(HASHES, "#pages a")])), set(PLAIN)
    visited = set()
    while pages:
        page = pages.pop(0)
        # Explore's views link to each other.
        if page in visited:
            continue
        visited.add(page)

        tab.go(page)
        if not tab.texts("#page h1") or "HTTP status" in tab.run("[...document.querySelectorAll('#age, #page p')].map((one) => one.innerText).join()"):
            tab.note(f"a request has failed: {tab.text()}")
        inspect_with_dialogs(tab, page, seen)
        if page in LISTS:
            pages += tab.apply(HASHES, f"#page a[href^='{page}/']")[:1]
        elif "tab=" not in page:
            pages[:0] = tab.apply(HASHES, ".tabs a:not([aria-current])")
    assert seen >= EXPECTED, f"found no button for {EXPECTED - seen}"


def frame_on_a_phone(tab: Tab) -> None:
    tab.go("#applications/shop")
    assert tab.run("document.querySelector('h1').getBoundingClientRect().top") < PHONE[1] / 10
    tab.run("void (window.heading = document.querySelector('h1'))")
    tab.tap(".tabs a", "Releases")
    tab.see(".tabs [aria-current]", "Releases")
    tab.settle()
    assert tab.run("heading.isConnected"), "another tab has replaced the title"
    tab.tap("#clock")
    tab.tap("#moment")
    tab.see("#period-from")
    tab.inspect("time", [PHONE])
    tab.tap("#menu")
    tab.see("#pages a", "Timeline")
    assert tab.texts("#pages a") == TEAM_MENU, tab.texts("#pages a")
    tab.inspect("menu", [PHONE])
    tab.tap("#pages a", "Logs")
    tab.see("h1", "Logs")


def viewer_has_no_buttons(tab: Tab) -> None:
    tab.go("#applications/shop")
    for page in [*tab.apply(HASHES, ".tabs a"), "#services/shop-web", "#logs/shop", "#alerts", "#dashboards", "#query?find=synod_task_threads"]:
        tab.go(page)
        if buttons := tab.texts(f"{OPENERS}:not([data-follow])"):
            tab.note(f"{page} offers a viewer {buttons}")


def screens(stage: Stage) -> None:
    stage.run(ROOT, "synod put greeting hello && synod job trigger shop-report")
    with stage.browser() as tab:
        for name, url in (("signed-out", f"{tab.origin}/console"), ("sign-in", stage.link(OWNER))):
            tab.visit(url)
            tab.see("h1")
            tab.inspect(name)
        for user, check in ((OWNER, frame_on_a_phone), (VIEWER, viewer_has_no_buttons), (ROOT, tour)):
            stage.sign_in(tab, user)
            try:
                check(tab)
            except AssertionError as error:
                tab.note(f"{check.__name__}: {error!r}")
