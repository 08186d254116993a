"""A browser tab that a finger operates, and that judges what it shows."""

import json
import re
import time
from collections.abc import Sequence
from typing import Any

from cluster.console.browser import SCREENSHOTS, Browser, wait_for

from scenarios.harness.base import PEERS, SCALE

PHONE, DESKTOP = (390, 844), (1440, 900)
#: The smallest target that WCAG 2.2 accepts.
TARGET_MIN_PX = 24
SCREENSHOT_HEIGHT_MAX = 3000
#: Returns the middle of the first match that a finger would hit. Scrolling to it is no tap.
LOCATE = """(selector, text) => {
  for (const one of document.querySelectorAll(selector)) {
    if (one.disabled || !one.checkVisibility({ visibilityProperty: true }) || !one.innerText.includes(text)) continue;
    for (const scrolls of [false, true]) {
      if (scrolls) one.scrollIntoView({ block: "center", inline: "center" });
      const box = one.getClientRects()[0];
      const [x, y] = [box.x + box.width / 2, box.y + box.height / 2];
      if (one.contains(document.elementFromPoint(x, y))) return { x, y, size: Math.min(one.offsetWidth, one.offsetHeight), text: one.innerText };
    }
  }
}"""
IS_LOADED = """Boolean(document.querySelector('#page :is(h1, section)')) && !document.querySelector('.waits, .loading, [data-state=loading]')
  && ![...document.querySelectorAll('#page .quiet, .tile-value, dialog[open] p')].some((one) => /^(Loading)?…$/.test(one.textContent))"""
#: The page is not refreshed meanwhile, because axe-core would judge elements that have left it.
AXE = """async (options) => {
  Object.defineProperty(document, "hidden", { value: true, configurable: true });
  const { violations } = await axe.run({ ...options, preload: false, resultTypes: ["violations"] }).finally(() => delete document.hidden);
  document.dispatchEvent(new Event("visibilitychange"));
  return violations.filter(({ impact }) => ["serious", "critical"].includes(impact))
    .map(({ id, nodes }) => `${id} (${nodes.length}): ${nodes[0].target} ${nodes[0].html.slice(0, 150)} ${nodes[0].failureSummary}`);
}"""
OVERFLOW = """(width) => [document.documentElement, ...document.querySelectorAll("dialog[open]")]
  .filter((one) => one.scrollWidth > Math.min(width, one.clientWidth + 1))
  .map((one) => `${one.localName} is ${one.scrollWidth} px wide: ` + [...one.querySelectorAll(":not(thead *, svg *)")]
    .findLast((part) => part.getBoundingClientRect().right > width)?.outerHTML.slice(0, 150))"""
#: The rules whose result depends on the theme.
COLOUR_RULES = ["color-contrast", "link-in-text-block"]


class Tab(Browser):
    def __init__(self, origin: str, flags: Sequence[str]) -> None:
        super().__init__(flags=flags)
        self.origin, self.taps = origin, 0
        #: Script errors and the findings of `inspect`. They are collected, so that one run shows them all.
        self.findings: list[str] = []
        #: After `Network.enable`, the URL and the status of each request, even if a page may not read the response.
        self.urls: dict[str, str] = {}
        self.statuses: dict[str, int] = {}

    def note(self, finding: str) -> None:
        self.findings.append(finding)
        print("  FINDING", " ".join(finding.split())[:700])

    def on_error(self, details: dict[str, Any]) -> None:
        self.note(str(details.get("exceptionDetails", {}).get("exception", {}).get("description", details)))

    def on_event(self, event: str | None, params: dict[str, Any]) -> None:
        if event == "Network.requestWillBeSent":
            self.urls[params["requestId"]] = params["request"]["url"]
        elif event == "Network.responseReceivedExtraInfo":
            self.statuses[params["requestId"]] = params["statusCode"]
        super().on_event(event, params)

    def apply(self, function: str, *arguments: object) -> Any:
        return self.run(f"({function})(...{json.dumps(arguments)})")

    def text(self) -> str:
        return str(self.run("location.href + '\\n' + document.body?.innerText"))

    def pause(self, ms: int) -> None:
        self.run(f"new Promise((done) => setTimeout(done, {ms}))")

    def resize(self, width: int, height: int) -> None:
        self.size, is_phone = (width, height), width == PHONE[0]
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=is_phone)
        self.call("Emulation.setTouchEmulationEnabled", enabled=is_phone)

    def visit(self, url: str) -> None:
        self.call("Page.navigate", url="about:blank")
        result = self.call("Page.navigate", url=url)
        assert not result.get("errorText"), (url, result)

    def open(self, fragment: str) -> None:
        self.visit(f"{self.origin}/console{fragment}")

    def go(self, fragment: str) -> None:
        """Follows a link within the console."""
        self.apply("(fragment) => { location.hash = fragment; }", fragment)
        self.settle()

    def settle(self) -> None:
        deadline = time.monotonic() + 15 * SCALE
        self.pause(300)
        while not self.run(IS_LOADED):
            if time.monotonic() > deadline:
                self.note(f"still loading: {self.text()}")
                return
            self.pause(150)

    def see(self, selector: str, text: str = "", seconds: float = 30) -> dict[str, Any]:
        """Waits for an element that is on the screen, and that nothing covers."""
        found: dict[str, Any] = wait_for(f"{text!r} in a visible {selector}", lambda: self.apply(LOCATE, selector, text), seconds, self.text)
        return found

    def tap(self, selector: str, text: str = "") -> None:
        def at_rest() -> dict[str, Any] | None:
            before = self.see(selector, text)
            self.pause(300)
            return before if self.see(selector, text) == before else None

        target = wait_for(f"{selector} to stay in place", at_rest)
        self.taps += 1
        print(f"  tap {self.taps}: {target['text']!r}")
        if target["size"] < TARGET_MIN_PX:
            self.note(f"too small for a finger: {target}")
        # Waiting for the first reply could make it a long press on a slow machine.
        self.send("Input.dispatchTouchEvent", type="touchStart", touchPoints=[{"x": target["x"], "y": target["y"]}])
        self.call("Input.dispatchTouchEvent", type="touchEnd", touchPoints=[])

    def inspect(self, name: str, sizes: Sequence[tuple[int, int]] = (PHONE, DESKTOP)) -> None:
        """Checks what is shown at each size and in both themes, and saves screenshots if asked to."""
        print(f"  {time.strftime('%T')} {name}")
        if not self.run("'axe' in window"):
            self.run((PEERS / "axe/node_modules/axe-core/axe.min.js").read_text() + "\n;0")
        before = self.size
        for width, height in sizes:
            self.resize(width, height)
            self.pause(250)
            label = f"{re.sub(r'[^a-zA-Z0-9]+', '-', name).strip('-')[:80]}-{width}"
            for finding in self.apply(OVERFLOW, width):
                self.note(f"{label}: {finding}")
            if SCREENSHOTS and not self.texts("dialog[open], #menu[aria-expanded=true]"):
                self.resize(width, min(SCREENSHOT_HEIGHT_MAX, self.run("document.documentElement.scrollHeight")))
            for scheme in ("dark", "light"):
                self.use_scheme(scheme)
                for finding in self.apply(AXE, {"runOnly": COLOUR_RULES} if scheme == "dark" else {}):
                    self.note(f"{label}-{scheme}: {finding}")
                self.save_screenshot(f"{label}-{scheme}")
        self.resize(*before)
