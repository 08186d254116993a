"""A node with crun instead of runc runs containers, and holds them to their memory limit."""

import os
import shutil
from pathlib import Path

from scenarios.harness.base import build_image, key_pair, main, packaged, run, start_cluster, start_docker, synod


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


main(test)
