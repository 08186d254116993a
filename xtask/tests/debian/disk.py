"""Builds the guest's system: Debian 13 with systemd, and without Synod."""

import fcntl
import hashlib
import shutil
import subprocess
import tempfile
from pathlib import Path

SUITE = "trixie"
PACKAGES = [
    # The system.
    "linux-image-cloud-amd64", "initramfs-tools", "systemd-sysv", "udev", "dbus", "libpam-systemd",
    "login",
    # What Synod's package depends on, recommends and suggests.
    "passwd", "ca-certificates", "apparmor", "nftables", "runc", "tini",
    # What the scenarios use.
    "busybox-static", "curl", "docker-cli", "docker-compose", "docker.io", "iproute2", "jq", "procps",
    "tcpdump",
]

FILES = {
    "etc/hostname": "guest\n",
    "etc/hosts": "127.0.0.1 localhost guest\n::1 localhost\n",
    "etc/resolv.conf": "nameserver 127.0.0.1\n",
    "etc/fstab": "/dev/vdb /mnt ext4 ro 0 0\n",
    "etc/initramfs-tools/conf.d/guest": "MODULES=list\nRESUME=none\n",
    "etc/initramfs-tools/modules": "virtio_pci\nvirtio_blk\next4\n",
    "etc/systemd/system/scenario.service": """\
[Unit]
After=multi-user.target
SuccessAction=poweroff-force
FailureAction=poweroff-force

[Service]
ExecStart=/bin/bash /mnt/guest/boot.sh
""",
}


def apt_settings(into: Path) -> Path:
    """Writes apt's proxies and the like to a file. Its other settings name this machine's paths and hooks."""
    settings = into / "apt.conf"
    dump = ["apt-config", "dump", "--no-empty", "Acquire::http", "Acquire::https"]
    settings.write_bytes(subprocess.check_output(dump))
    return settings


def mirror() -> str:
    """Returns the address from which this machine's apt gets Debian's main archive."""
    query = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"]
    addresses = subprocess.check_output(query, text=True).split()
    if not addresses:
        raise SystemExit("apt knows no Debian archive: add one, and run `apt-get update`")
    return addresses[0]


def build(into: Path) -> None:
    """Writes `vmlinuz`, `initrd.img` and `root.ext4`."""
    overlay, root = into / "overlay", into / "root"
    for name, text in FILES.items():
        (overlay / name).parent.mkdir(parents=True, exist_ok=True)
        (overlay / name).write_text(text)
    subprocess.run(
        [
            "mmdebstrap", "--mode=root", "--variant=apt", "--architectures=amd64",
            f"--include={','.join(PACKAGES)}",
            f"--aptopt={apt_settings(into)}",
            "--dpkgopt=force-confold",
            f'--essential-hook=cp -r "{overlay}/." "$1"',
            '--customize-hook=chroot "$1" systemctl add-wants multi-user.target scenario.service',
            '--customize-hook=chroot "$1" systemctl disable containerd docker docker.socket',
            SUITE, str(root), f"deb {mirror()} {SUITE} main",
        ],
        check=True,
    )
    for name in ["vmlinuz", "initrd.img"]:
        [file] = (root / "boot").glob(f"{name}-*")
        shutil.copy(file, into / name)
    make_ext4(root, into / "root.ext4", 16 << 30)
    shutil.rmtree(root)
    shutil.rmtree(overlay)
    (into / "apt.conf").unlink()


def make_ext4(files: Path, image: Path, size: int) -> None:
    """Writes a sparse file system of `size` bytes that holds the directory `files`."""
    with image.open("wb") as file:
        file.truncate(size)
    subprocess.run(["mke2fs", "-q", "-t", "ext4", "-d", files, image], check=True)


def system(cache: Path) -> Path:
    """Returns the directory with the system, which is rebuilt whenever this file changes."""
    built = cache / f"{SUITE}-{hashlib.sha256(Path(__file__).read_bytes()).hexdigest()[:16]}"
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not built.exists():
            with tempfile.TemporaryDirectory(dir=cache) as scratch:
                # apt downloads as an unprivileged user.
                Path(scratch).chmod(0o755)
                partial = Path(scratch, "system")
                build(partial)
                partial.rename(built)
    return built
