"""`install.sh` installs the right file of a release, or changes nothing."""

## needs: curl openssl
## test: install_script_installs_the_right_file_or_nothing

import os
import subprocess
from pathlib import Path

from scenarios.harness.base import ROOT, main, run
from scenarios.harness.releases import CERTIFICATE, make_release, printing, serve

TARGET = Path("my programs")


def install(system: str, *args: str) -> subprocess.CompletedProcess[str]:
    """Pipes the script into a shell, on a computer whose `uname -sm` is `system`."""
    kernel, processor = system.split()
    Path("uname").write_text(f'#!/bin/sh\nif [ "$1" = -s ]; then echo {kernel}; else echo {processor}; fi\n')
    Path("uname").chmod(0o755)
    env = {"PATH": f"{Path.cwd()}:{os.environ['PATH']}", "CURL_CA_BUNDLE": CERTIFICATE}
    command, script = ["sh", "-s", "--", "--to", str(TARGET), *args], (ROOT / "deploy/install.sh").read_text()
    return subprocess.run(command, input=script, env=env, capture_output=True, text=True, check=False)


def installs(version: str, system: str, *args: str) -> None:
    done = install(system, *args)
    assert done.returncode == 0 and run(TARGET / "synod").strip() == version, done


def refuses(reason: str, system: str, *args: str) -> None:
    before, done = run(TARGET / "synod"), install(system, *args)
    assert done.returncode == 1 and reason in done.stderr, done
    assert run(TARGET / "synod") == before and os.listdir(TARGET) == ["synod"]


def test() -> None:
    files = {f"synod-client-{name}": printing(f"{name} (client)") for name in ("linux-amd64", "macos-arm64")}
    release = make_release("v1", {**files, "synod-linux-amd64": printing("whole")}, is_compressed=True)
    (make_release("damaged", files) / "synod-client-linux-amd64").write_bytes(printing("other"))
    make_release("broken", {"synod-client-linux-amd64": b"#!/bin/sh\nexit 1\n"})
    url, linux = serve("127.0.0.1")[0], "Linux x86_64"

    installs("linux-amd64 (client)", linux, "--from", str(release))
    installs("macos-arm64 (client)", "Darwin arm64", "--from", f"{url}/page/v1/")
    refuses("pass --from", linux)
    refuses("has the checksum", linux, "--from", f"{url}/page/damaged")
    refuses("cannot download", linux, "--from", f"{url}/cut/v1")
    refuses("cannot download", linux, "--from", f"{url}/page/v2")
    refuses("does not start", linux, "--from", f"{url}/page/broken")
    refuses("use https://", linux, "--from", "http://127.0.0.2:8443")
    refuses("does not list synod-client-linux-arm64", "Linux aarch64", "--from", str(release))
    refuses("only on Linux", "Darwin arm64", "--from", str(release), "--whole")
    refuses("WSL", "MINGW64_NT x86_64", "--from", str(release))
    installs("whole", linux, "--from", str(release), "--whole")
    refuses("is the whole program", linux, "--from", str(release))


main(test)
