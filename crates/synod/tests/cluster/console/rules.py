"""Makes alerts in the console, silences one from its row, edits and restores a file, and sets the targets and the retention."""

import json
import time
import urllib.request

from browser import NODE, Browser, synod, wait_for

PATTERN = '<img src=x> {{ "declined"'


def send(method: str, path: str, body: str, content_type: str) -> None:
    urllib.request.urlopen(urllib.request.Request(NODE + path, body.encode(), {"Content-Type": content_type}, method=method)).close()


def enter(browser: Browser, **fields: str) -> None:
    for name, value in fields.items():
        browser.fill(f"#inputs [name={name}]", value)
        browser.run(f"document.querySelector('#inputs [name={name}]').dispatchEvent(new Event('input', {{bubbles: true}}))")


def save(browser: Browser) -> None:
    browser.click("#do")
    browser.expect("dialog:not([open])")


synod("notify", "add", "chat", "http://127.0.0.1:1/", "--no-test")
send("PUT", "/metrics/job/shop", "open_orders 3\n", "text/plain")
stream = {"stream": {"application": "shop", "service": "web"}, "values": [[str(time.time_ns()), f"card {PATTERN} for order 7"]]}
send("POST", "/loki/api/v1/push", json.dumps({"streams": [stream]}), "application/json")

with Browser() as browser:
    browser.open("#alerts")
    browser.click("[data-document=new-alert]")
    enter(browser, alert="FewOrders", query="open_oders", comparison="<", limit="5")
    browser.expect("#preview", "returns no series")
    enter(browser, query="open_orders")
    browser.expect("#preview", "holds now for 1 of 1")
    browser.check_layouts("new-alert")
    save(browser)
    browser.expect("h1", "rules/few-orders")

    browser.open("#alerts")
    browser.click("[data-document=new-alert]")
    enter(browser, alert="Declined", source="logs", text=PATTERN)
    browser.expect("#preview", "holds now for 1 of 1")
    save(browser)

    browser.open("#alerts")
    assert "open_orders is 3, which is below 5" in browser.expect("li[data-cause=FewOrders]", "firing", 60)
    assert "(lines within 5m: 1)" in browser.expect("li[data-cause=Declined]", "<img src=x> {{", 60)
    browser.click("li[data-cause=FewOrders] [data-silence]")
    save(browser)
    browser.expect("li[data-cause=FewOrders]", "silenced until")
    assert "silenced" not in browser.expect("li[data-cause=Declined]")
    browser.check_layouts("alerts")

    browser.click("[data-add-silence]")
    enter(browser, alert="FewOders")
    browser.expect("#preview", "would mute nothing")
    browser.run("document.querySelector('dialog[open]').close()")
    browser.click("li[data-cause=FewOrders] a[href^='#incidents/']")
    browser.click(".whereabouts a[href^='#alerts/FewOrders']")
    browser.expect(".charts h2", "Value while active")

    browser.open("#rules/rules/few-orders")
    original = synod("rules", "show", "few-orders")
    browser.click(".title [data-document=edit]")
    enter(browser, text=original.replace("< 5", "<"))
    browser.click("#do")
    browser.expect("#outcome", "could not parse expression")
    enter(browser, text=original.replace("< 5", "< 2"))
    browser.check_layouts("rule-editor")
    save(browser)
    browser.expect("tr", "not firing", 60)

    browser.click("td [data-document=edit]")
    browser.expect("dialog[open] #effect", "This is version 1")
    save(browser)
    assert synod("rules", "show", "few-orders") == original
    browser.check_layouts("rule-file")

    browser.open("#rules")
    browser.click("[data-document=new-scrape]")
    enter(browser, name="own", text=json.dumps({"scrape_configs": [{"job_name": "own", "static_configs": [{"targets": [NODE.removeprefix("http://")]}]}]}))
    browser.click("#do")
    browser.expect("#preview", "clear text")
    save(browser)
    wait_for("the target", lambda: "own" in synod("targets"))

    browser.open("#rules")
    browser.click("[data-document=retention]")
    enter(browser, time="3d")
    browser.click("#do")
    browser.expect("#preview", "delete older samples")
    assert "15d" in synod("retention", "show")
    save(browser)
    browser.expect("tr", "3 days")
    browser.check_layouts("rules")
