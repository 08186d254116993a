"""scenarios.teams.inputs SYNOD PEERS [CASE...]: input that is empty, ambiguous or far too large is refused, and not misread."""

## test: empty_ambiguous_and_huge_inputs_are_refused

import json
import os
import subprocess
from contextlib import suppress
from pathlib import Path

from scenarios.harness.base import SYNOD, main, start, synod, wait_for
from scenarios.harness.boxes import IDLE, box
from scenarios.harness.cases import attempt, run_cases
from scenarios.harness.users import AS_ROOT, SECURE_ADDRESS, start_secure

MIB = 1 << 20


def stored(name: str) -> str | None:
    read = ["file", "get", f"shop/secrets/{name}"]
    return synod(*read).removesuffix("\n") if attempt(*read)[0] else None


def dollar() -> None:
    _, said = attempt("secret", "import", "--project-name=shop", stdin="PW=pa$word9\n")
    assert stored("PW") is None, f"pa$word9 was stored as {stored('PW')}"
    assert "single quotes" in said and "word9" not in said, said
    synod("secret", "import", "--project-name=shop", input="PW='pa$word9'\n")
    assert stored("PW") == "pa$word9"


def carriage_returns() -> None:
    synod("secret", "import", "--project-name=shop", input="A=one\rB=two\r")
    values = stored("A"), stored("B")
    assert values == ("one", "two"), f"the file was misread as {values}"


def empty_credential() -> None:
    """CI gives a missing secret as an empty variable. The stored context is root's."""
    _, said = attempt("put", "written", "by-root", SYNOD_CREDENTIAL="")
    assert "by-root" not in attempt("get", "written")[1], "the stored credential was used"
    assert "SYNOD_CREDENTIAL is set but empty" in said, said


def check_stops_reading(*args: str) -> None:
    sent = 0
    with subprocess.Popen([SYNOD, *args], bufsize=0, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as command:
        assert command.stdin
        with suppress(BrokenPipeError):
            while sent < 200 * MIB:
                sent += command.stdin.write(b"x" * MIB)
        said = command.communicate()[1][:300]
    assert sent < 2 * MIB, f"{args} has read {sent // MIB} MiB"
    assert command.returncode != 0 and b"limit" in said, said


def large_credential() -> None:
    check_stops_reading("login", "-")


def large_url() -> None:
    check_stops_reading("notify", "add", "ops")


def large_file() -> None:
    check_stops_reading("file", "set", "large")


def large_mount() -> None:
    """The file is sparse, and larger than the 256 MiB that can be uploaded."""
    with Path("large").open("wb") as file:
        file.truncate(300 * MIB)
    web = box(IDLE, "./large:/large:ro", image="box:1", pull_policy="never")
    Path("compose.yaml").write_text(json.dumps({"name": "shop", "services": {"web": web}}))
    _, status, usage = os.wait4(start("deploy", SYNOD, "deploy", "--anyway").pid, 0)
    assert usage.ru_maxrss < 200 << 10, f"the command took {usage.ru_maxrss >> 10} MiB of memory"
    said = Path("deploy.log").read_text()
    assert status != 0 and "256 MiB" in said, said


def test() -> None:
    os.environ["XDG_CONFIG_HOME"] = str(Path("config").resolve())
    start_secure(f"--listen-s3-urls=https://{SECURE_ADDRESS}:9000")
    credential = wait_for("a credential", lambda: synod("credential", "create", "laptop", env=os.environ | AS_ROOT))
    synod("login", "-", "--context=prod", input=credential)
    run_cases(dollar, carriage_returns, empty_credential, large_credential, large_url, large_file, large_mount)


if __name__ == "__main__":
    main(test)
