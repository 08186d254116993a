"""endings.py SYNOD PEERS: a keeper is the parent of its container, and sees to its streams and its end."""

## needs: nft peers/deb/busybox-static peers/deb/runc
## test: keeper_sees_to_the_streams_and_the_end_of_its_container

import json
import os
import signal
import subprocess
from pathlib import Path

from scenarios.harness.base import SYNOD, Machine, key_pair, main, run, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, Service, box, push_box


def pids(*filters: str) -> list[int]:
    """Finds processes in the script's own PID namespace, and in those of its containers."""
    return [int(pid) for pid in run("pgrep", *filters, check=False).split()]


def job(script: str, *options: str) -> tuple[int, str, str]:
    command = [str(SYNOD), "job", "run", "--image=box:1", *options, "--command", "sh", "-c", script]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout, done.stderr


def deploy(**services: Service) -> None:
    services = {name: one | {"image": "box:1", "pull_policy": "never"} for name, one in services.items()}
    # A mounted path inside the project's directory would be copied.
    os.mkdir("project")
    Path("project/compose.yaml").write_text(json.dumps({"name": "app", "services": services, "x-synod": {"node": "n1"}}))
    synod("deploy", "--min-healthy-time=0s", cwd="project")


def jobs_report_their_end() -> None:
    code, out, err = job("cat; echo out >/dev/stdout; echo err >/dev/stderr; exit 3", "--run-as=70")
    assert (code, out) == (3, "out\n") and "err\n" in err, (code, out, err)
    assert job("seq 200000")[1].split()[-1] == "200000"
    # Only the kernel can kill process 1 from within.
    assert "signal 9" in job("ulimit -t 1; while :; do :; done")[2]
    assert job("setsid sleep 4242 & sleep 0.2")[0] == 0
    assert not pids("-f", "^sleep 4242")


def services_outlive_the_node_but_not_their_keepers(machine: Machine) -> None:
    notes = Path("notes").resolve()
    notes.mkdir()

    def noting(script: str, **settings: object) -> Service:
        return box(script, f"{notes}:/notes", **settings)

    deploy(
        polite=noting("trap 'echo USR1 >>/notes/polite; exit' USR1; sleep 901 & wait", stop_signal="SIGUSR1"),
        deaf=box("exec sleep 902", restart="always", stop_grace_period="1s"),
        reader=noting("cat; touch /notes/eof", stdin_open=True, stop_grace_period="1s"),
        terminal=noting(f"test -t 0 && touch /notes/terminal; {IDLE}", tty=True),
    )
    wait_for("the terminal", (notes / "terminal").exists)
    wait_for("only the terminal's runc to remain", lambda: len(pids("-x", "runc")) == 1)

    [deaf] = pids("-f", "^sleep 902")
    keeper = int(run("ps", "-o", "ppid=", str(deaf)))
    assert keeper in pids("-x", "job-keeper")
    os.kill(keeper, signal.SIGKILL)
    wait_for("a new container instead of the old", lambda: pids("-f", "^sleep 902") not in ([], [deaf]))
    assert deaf not in pids("-f", "^sleep 902")

    before = pids("-f", "^sleep 90")
    machine.crash()
    wait_for("the adoption", lambda: synod("job", "exec", "app-deaf", "--", "echo", "here", input="") == "here\n")
    assert pids("-f", "^sleep 90") == before and not (notes / "eof").exists()
    synod("deploy", "--down", cwd="project")
    wait_for("the end of all", lambda: not pids("-f", "^sleep 90|^runc") and not pids("-x", "job-keeper"))
    assert (notes / "polite").read_text() == "USR1\n"


def test() -> None:
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True)
    push_box(f"{machine.address}:9000", key_pair())
    jobs_report_their_end()
    services_outlive_the_node_but_not_their_keepers(machine)


main(test)
