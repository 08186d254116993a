"""Follows docs/start/tutorial.md on a laptop with three machines, and compares the output that the page shows."""

## needs: curl mmdebstrap nft openssl ssh systemd-nspawn zstd peers/deb/docker-registry peers/deb/libwrap0 peers/deb/openssh-server peers/deb/pebble peers/deb/runc peers/deb/tini
## test: tutorial_leads_from_empty_machines_to_a_restore

import ssl
import subprocess
import sys
from contextlib import nullcontext

from scenarios.harness import hub
from scenarios.harness.base import ROOT, SCALE, main, wait_for
from scenarios.harness.booted import GATEWAY, Booted, machines, phase
from scenarios.harness.laptop import S3_URL, connect, start_bucket
from scenarios.harness.pebble import point
from scenarios.harness.public import traffic, use_pebble

sys.path.append(str(ROOT))
from xtask.tests.manual.examples import Example, blocks, is_in, stage_of

PAGE = ROOT / "docs/start/tutorial.md"
HOST = "counter.example.com"
#: The file that the reader saves a block in, by its language.
FILES = {"python": "/root/counter/counter.py", "yaml": "/root/counter/compose.yaml"}
#: The commands that fail, by a text in the output that the page shows.
FAILURES = ("is unhealthy", "curl: (22)")


class Reader:
    """Types the page's commands on the laptop, as if into one shell."""

    def __init__(self, laptop: Booted, placeholders: dict[str, str]) -> None:
        self.laptop, self.placeholders = laptop, placeholders
        #: The commands that later ones depend on, because each gets a new shell.
        self.settings = [f"export SYNOD_REGISTRY_MIRRORS=http://{GATEWAY}:{hub.PORT} CURL_CA_BUNDLE=/root/authority.pem"]
        self.differences: list[str] = []

    def type(self, command: str, must_fail: bool = False) -> str:
        for placeholder, value in self.placeholders.items():
            command = command.replace(placeholder, value)
        script = self.laptop.command("\n".join(["exec 2>&1", *self.settings, command]))
        done = subprocess.run(script, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, timeout=400 * SCALE)
        assert (done.returncode != 0) == must_fail, f"{command} exits with {done.returncode}:\n{done.stdout}"

        if command.startswith(("export ", "cd ")):
            self.settings.append(command)
        return done.stdout

    def check(self, example: Example) -> str:
        """Runs a command, and notes the lines that it does not print."""
        printed = self.type(example.text, is_failure(example))
        self.differences += [f"line {example.line}: `{example.text}` does not print: {line}" for line in missing(example, printed)]
        return printed

    def repeat_until_shown(self, example: Example) -> str:
        """Repeats a command that only reads, where the page tells the reader to wait."""

        def attempt() -> str:
            printed = self.type(example.text)
            assert not missing(example, printed), printed
            return printed

        return wait_for(f"the output of `{example.text}`", attempt, 90)


def is_failure(example: Example) -> bool:
    return any(text in line for line in example.shown for text in FAILURES)


def missing(example: Example, printed: str) -> list[str]:
    # `is_in` accepts any digits, but the count proves that the data is back.
    if example.text.startswith("curl "):
        return [line for line in example.shown if line not in printed]
    return [line for line in example.shown if not is_in(line, printed)]


def test() -> None:
    with machines("vm1", "vm2", "vm3", "laptop") as (*servers, laptop):
        connect(laptop, *servers)
        hub.serve("counter", host=GATEWAY)
        key, secret = start_bucket()

        context = use_pebble(*servers)
        wait_for("the DNS server", lambda: point(HOST, servers[1].address))
        laptop.run(f"echo {servers[0].address} {HOST} >>/etc/hosts")
        laptop.write("/root/authority.pem", "".join(map(ssl.DER_cert_to_PEM_cert, context.get_ca_certs(binary_form=True))))

        reader = Reader(laptop, {"https://s3.example.com": S3_URL, "YOUR_KEY": key, "YOUR_SECRET": secret})
        for example in (example for block in blocks(PAGE.read_text(), stage_of(PAGE)) for example in block):
            if example.language:
                laptop.write(FILES[example.language], example.text)
                continue

            phase(f"$ {example.text}")
            follow = reader.repeat_until_shown if example.text.startswith("synod explain") else reader.check
            is_bad_release = example.text == "synod deploy" and is_failure(example)
            with traffic(context, servers, HOST) if is_bad_release else nullcontext():
                print(follow(example), end="")
        assert not reader.differences, "\n".join(reader.differences)


hub.build("counter")
main(test)
