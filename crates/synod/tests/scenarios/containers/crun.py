"""A node with crun instead of runc runs containers, and holds them to their memory limit."""

## needs: peers/deb/crun peers/deb/docker.io peers/deb/libyajl2
## test: containers_run_under_crun_within_their_limits

import json
import os
import shutil
from pathlib import Path

from scenarios.harness.base import SYNOD, build_image, key_pair, main, packaged, run, start_cluster, start_docker, synod
from scenarios.harness.boxes import IDLE, box, check


def test() -> None:
    start_docker("--bridge=none", "--iptables=false")
    build_image("127.0.0.1:9000/tools:1", {})
    # A node falls back to crun when runc does not work.
    Path("bin").mkdir()
    Path("bin/runc").symlink_to(shutil.which("false") or "/bin/false")
    crun = packaged("crun", "usr/bin/crun")
    libraries = os.environ["LD_LIBRARY_PATH"]
    Path("bin/crun").write_text(f'#!/bin/sh\nLD_LIBRARY_PATH={libraries} exec {crun} "$@"\n')
    Path("bin/crun").chmod(0o755)
    os.environ["PATH"] = f"{Path('bin').resolve()}:{os.environ['PATH']}"
    # crun does not work with both versions of cgroups, so this namespace shows only one.
    run("umount", "--lazy", "/sys/fs/cgroup/unified", check=False)
    # A private copy keeps a failure of this test from changing the machine's device.
    run("mount", "--mkdir", "-t", "tmpfs", "tmpfs", "devices")
    run("mknod", "--mode=666", "devices/null", "c", "1", "3")
    run("mount", "--bind", "devices/null", "/dev/null")
    start_cluster(1, "--jobs")
    assert "crun version" in Path("n1.log").read_text()
    user, password = key_pair()
    run(
        "docker",
        "login",
        f"--username={user}",
        "--password-stdin",
        "127.0.0.1:9000",
        input=password,
    )
    run("docker", "push", "127.0.0.1:9000/tools:1")

    job = ["job", "run", "--image=tools:1", "--memory=32MiB", "--command", "sh", "-c"]
    assert "Seccomp:\t2" in synod(*job, "grep Seccomp: /proc/self/status")
    output = synod(*job, "exec dd if=/dev/zero of=/dev/null bs=200M count=1", check=False)
    assert "out of memory" in output, output

    # By itself, crun gives further commands none of these settings.
    settings = {"image": "tools:1", "pull_policy": "never", "user": "postgres", "working_dir": "/etc", "environment": {"MODE": "fast"}}
    web = box(IDLE, healthcheck=check("test -e passwd && id | grep postgres")) | settings
    Path("compose.yaml").write_text(json.dumps({"name": "shop", "services": {"web": web}}))
    synod("deploy", "--min-healthy-time=0s")

    show = "echo $(id -u) $PWD $MODE"
    assert synod("exec", "-T", "web", "sh", "-c", show, input="") == "70 /etc fast\n"
    assert synod("exec", "-T", "-u", "root", "web", "sh", "-c", show, input="") == "0 /etc fast\n"
    output = run("script", "-qec", f"{SYNOD} exec web sh -c '{show} $(tty)'", "/dev/null", input="")
    assert "70 /etc fast /dev/pts" in output, output

    # crun gives a container's standard streams to its user.
    assert os.stat("/dev/null").st_uid == 0


main(test)
