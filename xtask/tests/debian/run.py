#!/usr/bin/env python3
"""Runs scenarios on Debian 13 in QEMU, each in a new guest with Synod installed from its package.

Exits with 0 only if every scenario ran to its end and passed its checks.
"""

import argparse
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import disk

HERE = Path(__file__).resolve().parent
REFERENCE = HERE.parents[2] / "crates/synod/tests/reference"
PROBES = REFERENCE.with_name("probes")
SCENARIOS = sorted(file.stem for file in (HERE / "scenarios").glob("*.sh"))
PROGRAMS = {"mmdebstrap": "mmdebstrap", "mke2fs": "e2fsprogs", "qemu-system-x86_64": "qemu-system-x86"}


def accelerator() -> list[str]:
    """Returns QEMU's options for KVM if the processor supports it, or else for emulation."""
    flags = set(Path("/proc/cpuinfo").read_text().split())
    if platform.machine() == "x86_64" and flags & {"vmx", "svm"} and os.access("/dev/kvm", os.W_OK):
        return ["-accel", "kvm", "-cpu", "host"]
    # The guest's clock counts instructions, so that slow emulation does not trip its timeouts.
    return ["-accel", "tcg", "-icount", "shift=0,sleep=on", "-rtc", "clock=vm"]


def add_reference(into: Path, cache: Path) -> None:
    """Copies the reference application's files, and unpacks its image archives into `images`."""
    shutil.copytree(REFERENCE, into)
    build = [sys.executable, "-B", str(REFERENCE / "images.py"), str(cache)]
    for archive in subprocess.check_output(build, text=True).splitlines():
        image = into / "images" / Path(archive).stem
        image.mkdir(parents=True)
        subprocess.run(["tar", "-xf", archive, "-C", image], check=True)


def pack(deb: Path, scenario: str, scratch: Path, images: Path) -> Path:
    """Returns the disk that the guest mounts at `/mnt`."""
    files, image = scratch / "files", scratch / "files.ext4"
    shutil.copytree(HERE / "guest", files / "guest")
    shutil.copy(HERE / "scenarios" / f"{scenario}.sh", files / "scenario.sh")
    shutil.copy(deb, files / "synod.deb")
    if scenario.startswith("reference-"):
        add_reference(files / "reference", images)
    busybox = images.parent / "peers/deb/busybox-static/bin/busybox"
    if scenario == "wireguard":
        shutil.copy(busybox, files)
    if scenario == "apparmor":
        options = ["-m32", "-nostdlib", "-static", "-fno-pic", "-fno-stack-protector"]
        source = REFERENCE.with_name("scenarios") / "containers/sockets32.c"
        subprocess.run(["cc", *options, "-o", files / "sockets32", source], check=True)
    if scenario == "probes":
        shutil.copytree(PROBES, files / "probes")
        subprocess.run([PROBES / "image.sh", busybox, files / "probes/image"], check=True)
    disk.make_ext4(files, image, 4 << 30)
    return image


def boot(system: Path, files: Path, console: Path, seconds: int, may_reboot: bool) -> list[str]:
    """Runs a guest until it powers off. Prints and returns the lines of its second serial port."""
    command = [
        "timeout", "--foreground", "--verbose", str(seconds),
        "qemu-system-x86_64", *accelerator(), "-smp", "1", "-m", "4096",
        "-nodefaults", "-nic", "none", "-display", "none", *([] if may_reboot else ["-no-reboot"]),
        "-kernel", f"{system}/vmlinuz", "-initrd", f"{system}/initrd.img",
        "-append", "root=/dev/vda rw console=ttyS0 panic=-1 quiet mitigations=off",
        "-drive", f"file={system}/root.ext4,format=raw,if=virtio,snapshot=on",
        "-drive", f"file={files},format=raw,if=virtio,readonly=on",
        "-serial", f"file:{console}", "-serial", "stdio",
    ]
    started = time.monotonic()
    lines = []
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as qemu:
        assert qemu.stdout
        try:
            for line in qemu.stdout:
                lines.append(line.decode(errors="replace").rstrip())
                print(f"{time.monotonic() - started:5.0f} s  {lines[-1]}", flush=True)
        finally:
            qemu.terminate()
    return lines


def failure(lines: list[str]) -> str | None:
    """Returns why a guest's output is not that of a scenario that passed."""
    if failed := [line for line in lines if line.startswith("not ok: ")]:
        return "; ".join(failed)
    ending = re.fullmatch(r"scenario exited with (\d+)", lines[-1] if lines else "")
    if not ending:
        return "the guest stopped before the scenario ended"
    if ending[1] != "0":
        return ending[0]
    if not any(line.startswith("ok: ") for line in lines):
        return "no check ran"
    return None


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--deb", type=Path, required=True, help="Synod's package for amd64")
    parser.add_argument("--cache", type=Path, required=True, help="keeps the system and the logs")
    parser.add_argument("--timeout", type=int, default=1500, help="seconds for each scenario")
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help=f"default: {SCENARIOS}")
    args = parser.parse_args()
    if unknown := set(args.scenarios) - set(SCENARIOS):
        parser.error(f"no scenario {min(unknown)}: choose from {', '.join(SCENARIOS)}")
    if not args.deb.is_file():
        parser.error(f"{args.deb} is missing: run `cargo xtask package`")
    if missing := [package for name, package in PROGRAMS.items() if not shutil.which(name)]:
        parser.error(f"needs `apt install {' '.join(missing)}`")

    cache = args.cache.resolve()
    system = disk.system(cache)
    passed = True
    for scenario in args.scenarios or SCENARIOS:
        console = cache / f"{scenario}.console"
        with tempfile.TemporaryDirectory(dir=cache) as scratch:
            files = pack(args.deb, scenario, Path(scratch), cache.parent / "reference")
            why = failure(boot(system, files, console, args.timeout, scenario == "reboot"))
        print(f"{scenario}: FAILED: {why} (see also {console})" if why else f"{scenario}: passed")
        passed &= why is None
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
