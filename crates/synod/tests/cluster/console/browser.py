"""Drives Chromium through its DevTools pipe, and runs commands, for the console's tests.

`SYNOD` names the binary and `SYNOD_ENDPOINTS` the node. With `SYNOD_SCREENSHOTS`, pages are also
saved to that directory. With `SYNOD_PAGES`, the console's files come from that directory instead of the binary."""

import base64
import fcntl
import json
import os
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import urlsplit

T = TypeVar("T")
TIME_SCALE = float(os.environ.get("TEST_TIME_SCALE", "1"))
NODE = "http://" + os.environ.get("SYNOD_ENDPOINTS", "").removeprefix("http://")
PAGES, SCREENSHOTS = (Path(os.environ[name]).resolve() if os.environ.get(name) else None for name in ("SYNOD_PAGES", "SYNOD_SCREENSHOTS"))
MEDIA_TYPES = {".js": "text/javascript", ".css": "text/css"}
#: The document is replaced only after the node has answered, so that the node's policy applies to it.
PAGE_PATTERNS = [{"resourceType": "Document", "requestStage": "Response"}, *({"urlPattern": f"*/console/*{suffix}"} for suffix in MEDIA_TYPES)]
FLAGS = [
    "--headless",
    "--remote-debugging-pipe",
    "--no-first-run",
    "--disable-gpu",
    # Without a GPU, an animation keeps a core busy.
    "--force-prefers-reduced-motion",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-proxy-server",
    "--hide-scrollbars",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    # Chromium's sandbox refuses to run as root.
    *(["--no-sandbox"] if os.geteuid() == 0 else []),
]


def synod(*args: str, check: bool = True) -> str:
    done = subprocess.run([os.environ["SYNOD"], *args], capture_output=True, text=True, check=False)
    assert done.returncode == 0 or not check, f"synod {args}: {done.stdout}{done.stderr}"
    return done.stdout + ("" if check else done.stderr)


def wait_for(
    what: str, probe: Callable[[], T | None], seconds: float = 30, state: Callable[[], str] = str
) -> T:
    """Returns the probe's first true result. `state` describes the situation after a timeout."""
    deadline = time.monotonic() + seconds * TIME_SCALE
    while not (found := probe()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}\n{state()}"
        time.sleep(0.25)
    return found


class Browser:
    """One tab. Uncaught exceptions and policy violations in a page fail the test."""

    def __init__(self, home: Path | None = None, password: tuple[str, str] | None = None, flags: Sequence[str] = ()) -> None:
        """`home` has the certificate store. `password` is the name and password to type when asked."""
        self.env = {**os.environ, "HOME": str(home)} if home else None
        self.password, self.prompts, self.flags = password, 0, flags

    def __enter__(self) -> "Browser":
        self.profile = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        # Without this setting, Chromium waits for someone to choose a client certificate.
        choice: Any = {"auto_select_certificate": {"*,*": {"setting": {"filters": [{}]}}}}
        preferences = Path(self.profile.name, "Default/Preferences")
        preferences.parent.mkdir()
        preferences.write_text(json.dumps({"profile": {"content_settings": {"exceptions": choice}}}))
        (their_input, ours_out), (ours_in, their_output) = os.pipe(), os.pipe()
        ends = [fcntl.fcntl(end, fcntl.F_DUPFD, 10) for end in (their_input, their_output)]
        # Chromium expects the pipes as descriptors 3 and 4.
        script = f'exec chromium "$@" 3<&{ends[0]} 4>&{ends[1]}'
        command = ["bash", "-c", script, "chromium", *FLAGS, *self.flags, f"--user-data-dir={self.profile.name}"]
        self.process = subprocess.Popen(command, pass_fds=ends, stderr=subprocess.DEVNULL, env=self.env)
        for end in (their_input, their_output, *ends):
            os.close(end)
        self.input, self.output = ours_in, os.fdopen(ours_out, "wb")
        self.buffer, self.calls = b"", 0
        self.session: dict[str, str] = {}
        target = self.call("Target.createTarget", url="about:blank")
        self.session = self.call("Target.attachToTarget", **target, flatten=True)
        for domain in ("Runtime", "Log"):
            self.call(f"{domain}.enable")
        if patterns := ([{"urlPattern": "*/synod/login"}] if self.password else []) + (PAGE_PATTERNS if PAGES else []):
            self.call("Fetch.enable", handleAuthRequests=bool(self.password), patterns=patterns)
        self.resize(1440, 900)
        return self

    def __exit__(self, *_: object) -> None:
        self.process.terminate()
        self.process.wait()
        self.profile.cleanup()

    def send(self, method: str, **params: Any) -> int:
        self.calls += 1
        message = {"id": self.calls, "method": method, "params": params, **self.session}
        self.output.write(json.dumps(message).encode() + b"\0")
        self.output.flush()
        return self.calls

    def resume(self, paused: dict[str, Any]) -> None:
        """Answers a request with a file of `PAGES`, or lets it pass."""
        path = Path(urlsplit(paused["request"]["url"]).path)
        if PAGES and path == Path("/console") and paused.get("responseStatusCode") == 200:
            file = PAGES / "index.html"
            headers = [one for one in paused["responseHeaders"] if one["name"].lower() not in ("content-length", "content-encoding", "etag")]
        elif PAGES and path.suffix in MEDIA_TYPES and (file := PAGES / path.name).exists():
            headers = [{"name": "content-type", "value": f"{MEDIA_TYPES[path.suffix]}; charset=utf-8"}]
        else:
            self.send("Fetch.continueRequest", requestId=paused["requestId"])
            return
        body = base64.b64encode(file.read_bytes()).decode()
        self.send("Fetch.fulfillRequest", requestId=paused["requestId"], responseCode=200, responseHeaders=headers, body=body)

    def on_error(self, details: dict[str, Any]) -> None:
        raise AssertionError(details)

    def on_event(self, event: str | None, params: dict[str, Any]) -> None:
        if event == "Runtime.exceptionThrown" or params.get("entry", {}).get("source") == "security":
            self.on_error(params)
        elif event == "Fetch.requestPaused":
            self.resume(params)
        elif event == "Fetch.authRequired" and self.password:
            self.prompts += 1
            answer = {"response": "ProvideCredentials", "username": self.password[0], "password": self.password[1]}
            self.send("Fetch.continueWithAuth", requestId=params["requestId"], authChallengeResponse=answer)

    def call(self, method: str, **params: Any) -> Any:
        number = self.send(method, **params)
        while True:
            while b"\0" not in self.buffer:
                chunk = os.read(self.input, 1 << 20)
                assert chunk, "Chromium exited"
                self.buffer += chunk
            text, self.buffer = self.buffer.split(b"\0", 1)
            reply = json.loads(text)
            self.on_event(reply.get("method"), reply.get("params", {}))
            if reply.get("id") == number:
                assert "error" not in reply, reply
                return reply["result"]

    def run(self, script: str) -> Any:
        done = self.call("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in done, (script, done)
        return done["result"].get("value")

    def open(self, fragment: str) -> None:
        """Loads the console afresh."""
        self.call("Page.navigate", url="about:blank")
        self.call("Page.navigate", url=f"{os.environ.get('SYNOD_CONSOLE', NODE)}/console{fragment}")

    def texts(self, selector: str) -> list[str]:
        found = f"document.querySelectorAll({json.dumps(selector)})"
        return list(self.run(f"[...{found}].map((one) => one.textContent)"))

    def expect(self, selector: str, text: str = "", seconds: float = 30) -> str:
        """Waits for an element that contains `text`, and returns all its text."""

        def matches() -> list[str]:
            return [one for one in self.texts(selector) if text in one]

        def page() -> str:
            return str(self.run("document.body.innerText"))

        return wait_for(f"{text!r} in {selector}", matches, seconds, page)[0]

    def click(self, selector: str) -> None:
        self.expect(selector)
        self.run(f"document.querySelector({json.dumps(selector)}).click()")

    def fill(self, selector: str, value: str) -> None:
        self.expect(selector)
        field = f"document.querySelector({json.dumps(selector)})"
        # In two steps, a refresh of the page could reset the value before the event.
        self.run(f"{field}.value = {json.dumps(value)}; {field}.dispatchEvent(new Event('change', {{bubbles: true}}))")

    def resize(self, width: int, height: int) -> None:
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.call("Emulation.setDeviceMetricsOverride", **size)

    def use_scheme(self, scheme: str) -> None:
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])

    def save_screenshot(self, name: str) -> None:
        if SCREENSHOTS:
            SCREENSHOTS.mkdir(parents=True, exist_ok=True)
            (SCREENSHOTS / f"{name}.png").write_bytes(base64.b64decode(self.call("Page.captureScreenshot")["data"]))

    def check_layouts(self, name: str) -> None:
        """Checks that the page fits a phone and a desktop, and saves screenshots if asked to."""
        for width in (390, 1440):
            self.resize(width, 900)
            self.run("new Promise((done) => setTimeout(done, 500))")
            assert self.run("document.documentElement.scrollWidth") <= width, f"{name} at {width}"
            for scheme in ("dark", "light") if SCREENSHOTS else ():
                self.use_scheme(scheme)
                self.resize(width, min(2400, self.run("document.documentElement.scrollHeight")))
                self.save_screenshot(f"{name}-{width}-{scheme}")
        self.resize(1440, 900)
