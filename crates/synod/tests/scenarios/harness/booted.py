"""Machines that run systemd, in `systemd-nspawn` containers on the script's bridge.

A machine sees the host's `/usr` and `/etc` through overlays, without the host's services, and has
its own `/var`. It has no Synod, and apt's only source is a directory with the packages of runc and tini.
"""

import hashlib
import io
import json
import os
import random
import re
import shutil
import signal
import subprocess
import tarfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from scenarios.harness.base import PEERS, ROOT, SCALE, SYNOD, Machine, packaged, run, start, wait_for
from scenarios.harness.disk import Disk

#: The script's own address on the bridge.
GATEWAY = "198.18.0.100"
#: Where a machine finds the binary under test, as if it had been downloaded.
DOWNLOAD = "/opt/synod"
PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
#: Keeps S3 clients from asking a cloud's metadata service for credentials.
NO_METADATA = "AWS_EC2_METADATA_DISABLED=true"
HIDDEN = ["etc/systemd/system", "usr/lib/systemd/system-generators", "etc/synod", "etc/ssh"]
HIDDEN += ["etc/apt/sources.list.d", "etc/apt/apt.conf.d"]
ABSENT = ["etc/apt/sources.list", "etc/hostname", "etc/machine-id", "etc/fstab", "usr/bin/synod"]
# The host has these for other tests, and they would replace runc and the stand-ins for Docker.
ABSENT += ["usr/bin/crun", "usr/bin/podman"]
#: `systemd-nspawn` mounts the hierarchies of cgroup v1 read-only.
CGROUPS_UNIT = """[Unit]
DefaultDependencies=no
Before=sysinit.target
[Service]
Type=oneshot
ExecStart=sh -c 'findmnt -nt cgroup -o TARGET | xargs -rn1 mount -o remount,bind,rw'
"""


def control_groups(name: str) -> list[Path]:
    """Returns a group in each hierarchy. Those of cgroup v1 stay within this process's limits."""
    groups, top = [], Path("/sys/fs/cgroup")
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, own = line.split(":", 2)
        if controllers:
            groups.append(top / controllers.removeprefix("name=") / own.lstrip("/") / name)
        else:
            groups.append((top / "unified" if (top / "unified").exists() else top) / name)
    return [group for group in groups if (group.parent / "cgroup.procs").exists()]


def make_share() -> None:
    """Creates the directory that all machines have at `/mnt`."""
    Path("share/apt").mkdir(parents=True)
    entries = []
    for name in ("runc", "tini"):
        package = next(PEERS.glob(f"{name}_*.deb"))
        shutil.copy(package, f"share/apt/{name}.deb")
        data, fields = package.read_bytes(), run("dpkg-deb", "--field", package)
        digest = hashlib.sha256(data).hexdigest()
        entries.append(f"{fields}Filename: ./{name}.deb\nSize: {len(data)}\nSHA256: {digest}\n")
    Path("share/apt/Packages").write_text("\n".join(entries))


def phase(text: str) -> None:
    print(f"{time.strftime('%T')} {text}")


class Booted(Machine):
    def __init__(self, number: int, name: str, program: Path = SYNOD) -> None:
        super().__init__(number, is_apart=True)
        run(*self.enter, "ip", "route", "add", "default", "via", GATEWAY)
        self.host_name, self.root = name, Path(f"machine-{name}").resolve()
        self.groups = control_groups(f"{Path.cwd().name}-{name}")
        #: The binary that the machine has at `DOWNLOAD`, from its next boot.
        self.program = program
        #: Its memory in MiB from its next boot, unless it shares all of the host's.
        self.memory_mib: int | None = None
        self.init = 0
        self.make_root()

    def make_root(self) -> None:
        for name in ("usr", "etc"):
            upper, work = (Path(f"{self.root}-{name}-{part}") for part in ("upper", "work"))
            for directory in (upper, work, self.root / name):
                directory.mkdir(parents=True)
            layers = f"lowerdir=/{name},upperdir={upper},workdir={work}"
            run("mount", "-t", "overlay", "-o", layers, "overlay", self.root / name)
        for link in (path for path in Path("/").iterdir() if path.is_symlink()):
            if os.readlink(link).startswith("usr/"):
                (self.root / link.name).symlink_to(os.readlink(link))
        for name in HIDDEN:
            shutil.rmtree(self.root / name, ignore_errors=True)
        for name in ABSENT:
            (self.root / name).unlink(missing_ok=True)
        for name in (
            "root",
            "var/log",
            "var/cache/apt",
            "var/lib/dpkg/info",
            "var/lib/dpkg/updates",
        ):
            (self.root / name).mkdir(parents=True)
        shutil.copy("/var/lib/dpkg/status", self.root / "var/lib/dpkg")
        self.write("/var/lib/dpkg/info/format", "1\n")
        self.write("/etc/apt/sources.list", "deb [trusted=yes] file:/mnt/apt ./\n")
        self.write("/etc/systemd/system/cgroups.service", CGROUPS_UNIT)
        wanted = self.root / "etc/systemd/system/sysinit.target.wants"
        wanted.mkdir()
        (wanted / "cgroups.service").symlink_to("../cgroups.service")
        self.write("/etc/systemd/system.conf.d/test.conf", f"[Manager]\nDefaultEnvironment={NO_METADATA}\n")
        # sudo clears the environment, and reads this file.
        self.write("/etc/environment", f"{NO_METADATA}\n")
        self.write("/etc/hostname", f"{self.host_name}\n")
        # Without an ID, systemd treats this as the first boot, and enables every service.
        self.write("/etc/machine-id", f"{os.urandom(16).hex()}\n")

    def add_disk(self, file_system: str = "ext4") -> None:
        """Moves `/var` to a disk of its own, before the first boot."""
        (self.root / "var/log/journal").mkdir()
        self.disk = Disk(self.root / "var", self.root.with_suffix(".disk"), file_system)

    def write(self, path: str, text: str) -> None:
        file = self.root / path.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)

    def has(self, path: str) -> bool:
        return (self.root / path.lstrip("/")).exists()

    def s3_port(self) -> int:
        """Returns the port of a member's object store, which depends on the release that founded the cluster."""
        return int(re.findall(r'listen-s3-urls = ".*:(\d+)"', (self.root / "etc/synod/synod.toml").read_text())[0])

    def limit_memory(self, mib: int) -> None:
        files = (group / name for name in ("memory.limit_in_bytes", "memory.max") for group in self.groups)
        next(filter(Path.exists, files)).write_text(f"{mib}M")
        sizes = {"MemTotal": mib, "MemFree": mib // 2, "MemAvailable": mib // 2}
        self.write("/etc/meminfo", "".join(f"{name}: {size << 10} kB\n" for name, size in sizes.items()))
        self.write("/etc/systemd/system/cgroups.service.d/memory.conf", "[Service]\nExecStart=mount --bind /etc/meminfo /proc/meminfo\n")

    def boot(self) -> None:
        self.boot_to("multi-user.target")

    def boot_to(self, target: str) -> None:
        self.plug(True)
        Path(f"{self.host_name}.log").unlink(missing_ok=True)
        for group in self.groups:
            group.mkdir(exist_ok=True)
            # With cgroup v1, a new cpuset is empty, and accepts no process.
            for file in ("cpuset.cpus", "cpuset.mems") if "cpuset" in group.parts else ():
                (group / file).write_text((group.parent / file).read_text())
        enter = "".join(f"echo $$ >{group}/cgroup.procs && " for group in self.groups)
        options = ["--quiet", "--register=no", "--keep-unit", "--link-journal=no", "--boot"]
        options += ["--resolv-conf=off", "--timezone=off", f"--machine={self.host_name}"]
        # The machine runs containers of its own.
        options += ["--capability=all", "--system-call-filter=@keyring bpf"]
        options += [f"--bind-ro={self.program}:{DOWNLOAD}", f"--bind-ro={Path('share').resolve()}:/mnt"]
        if self.memory_mib:
            self.limit_memory(self.memory_mib)
        nspawn = ["sh", "-c", f'{enter} exec systemd-nspawn "$@"', "sh", *options]
        variables = {"PATH": PATH, "SYSTEMD_NSPAWN_API_VFS_WRITABLE": "network"}
        self.container = start(self.host_name, *self.enter, *nspawn, "-D", self.root, env=variables)
        log = Path(f"{self.host_name}.log")
        wait_for("the boot", lambda: target in log.read_text(errors="replace"), 120)
        pid = self.container.pid
        self.init = int(Path(f"/proc/{pid}/task/{pid}/children").read_text())

    def command(self, script: str) -> list[str]:
        """Returns the command that runs a script as root on the machine, without this script's variables."""
        enter = ["nsenter", "--all", f"--target={self.init}", "env", "-i", "-C", "/root"]
        return [*enter, f"PATH={PATH}", "HOME=/root", NO_METADATA, "sh", "-c", script]

    def run(self, script: str) -> str:
        return run(*self.command(script), stdin=subprocess.DEVNULL, timeout=400 * SCALE)

    def refuses(self, script: str, reason: str) -> None:
        output = self.run(f"! {{ {script}; }} 2>&1")
        assert reason in output, f"{script}: {output}"

    def run_or_kill(self, script: str, is_due: Callable[[str], bool]) -> str | None:
        """Kills a script and its children soon after the first line of its progress that is due.
        Returns its output if it has finished instead."""
        process = subprocess.Popen(
            self.command(script),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        assert process.stderr
        printed = ""
        for line in process.stderr:
            printed += line
            if is_due(line.strip()):
                delay = random.choice([0, 0.01, 0.05, 0.2])
                time.sleep(delay)
                os.killpg(process.pid, signal.SIGKILL)
                print(f"killed {delay} s after {line.strip()}")
                break
        output, rest = process.communicate()
        if process.returncode == -signal.SIGKILL:
            return None
        assert process.returncode == 0, f"{script}: {output}{printed}{rest}"
        return output

    def install_package(self) -> None:
        """Installs the files of the Debian package."""
        deploy = ROOT / "deploy"
        for file in deploy.glob("*.service"):
            self.write(f"/usr/lib/systemd/system/{file.name}", file.read_text())
        for name in ("synod.toml", "worker.env", "proxy.env"):
            self.write(f"/etc/synod/{name}", (deploy / name).read_text())
        self.write("/root/postinst", (deploy / "debian/postinst").read_text())
        self.run(f"cp {DOWNLOAD} /usr/bin/synod && sh postinst configure")

    def members(self) -> tuple[list[str], int]:
        """Returns the names of the voters, and the number of learners."""
        members = list(map(json.loads, self.run("synod member list --output json").splitlines()))
        voters = sorted(member["name"] for member in members if not member["learner"])
        return voters, len(members) - len(voters)

    def plug(self, is_connected: bool) -> None:
        run("ip", "link", "set", self.name, "up" if is_connected else "down")

    def freeze(self, is_frozen: bool) -> None:
        """Pauses or resumes all processes. The kernel still accepts connections for them."""
        states = {"freezer.state": ["THAWED", "FROZEN"], "cgroup.freeze": ["0", "1"]}
        files = (group / name for name in states for group in self.groups)
        if file := next((file for file in files if file.exists()), None):
            file.write_text(states[file.name][is_frozen])

    def shut_down(self, verb: str = "poweroff") -> None:
        """Lets systemd stop the machine, and waits for its end."""
        # The shutdown may end the command before it returns.
        run(*self.command(f"systemctl {verb}"), check=False)
        self.container.wait(400 * SCALE)
        self.init = 0
        self.power_off()

    def reboot(self) -> None:
        """Restarts the machine in order, and returns when it has booted."""
        # With `--keep-unit`, `systemd-nspawn` exits and leaves the restart to its caller.
        self.shut_down("reboot")
        self.boot()

    def power_off(self) -> None:
        self.plug(False)
        self.freeze(False)
        if self.init:
            # The end of its first process ends all of a machine's processes.
            os.kill(self.init, signal.SIGKILL)
            self.container.wait()
            self.init = 0
        for top in self.groups:
            for group, _, _ in os.walk(top, topdown=False):
                with suppress(OSError):
                    os.rmdir(group)

    def cut_power(self) -> None:
        """Ends a machine that has a disk, and loses its unsynced writes."""
        self.plug(False)
        self.disk.cut_power()
        self.power_off()
        self.disk.restore_power()

    def push_busybox(self, name: str, tag: str, volumes: Sequence[str] = (), has_index: bool = False) -> None:
        """Stores an image in the cluster's registry. The machine must be a member."""
        layer = io.BytesIO()
        with tarfile.open(fileobj=layer, mode="w") as archive:
            archive.add(packaged("busybox-static", "bin/busybox"), "bin/busybox")
        keys = json.loads(self.run("synod object key --output json"))
        curl = "curl --silent --show-error --fail-with-body --cacert /etc/synod/cluster.pem"
        curl += f" --user {keys['access_key']}:{keys['secret_key']} --data-binary @/mnt/upload"
        url, kind = f"https://{self.address}:{self.s3_port()}/v2/{name}", "application/vnd.oci.image"

        def push(data: bytes, media_type: str) -> dict[str, str | int]:
            digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
            Path("share/upload").write_bytes(data)
            self.run(f"{curl} '{url}/blobs/uploads/?digest={digest}'")
            return {"mediaType": f"{kind}.{media_type}", "digest": digest, "size": len(data)}

        layers = [push(layer.getvalue(), "layer.v1.tar")]
        architecture = run("dpkg", "--print-architecture").strip()
        files = {"type": "layers", "diff_ids": [layers[0]["digest"]]}
        settings: dict[str, object] = {"Volumes": {path: {} for path in volumes}}
        config = {"os": "linux", "architecture": architecture, "rootfs": files, "config": settings}
        pushed = push(json.dumps(config).encode(), "config.v1+json")
        manifest = {"schemaVersion": 2, "config": pushed, "layers": layers}
        Path("share/upload").write_text(json.dumps(manifest))
        self.run(f"{curl} -X PUT -H 'Content-Type: {kind}.manifest.v1+json' {url}/manifests/{tag}")
        if has_index:
            variant = push(json.dumps(manifest).encode(), "manifest.v1+json")
            variants = [{**variant, "platform": {"os": "linux", "architecture": architecture}}]
            Path("share/upload").write_text(json.dumps({"schemaVersion": 2, "manifests": variants}))
            self.run(f"{curl} -X PUT -H 'Content-Type: {kind}.index.v1+json' {url}/manifests/{tag}")


@contextmanager
def machines(*names: str, program: Path = SYNOD) -> Iterator[list[Booted]]:
    """Boots machines with these host names."""
    make_share()
    booted = [Booted(number, name, program) for number, name in enumerate(names, 1)]
    try:
        for machine in booted:
            machine.boot()
        yield booted
    except BaseException:
        for machine in (one for one in booted if one.init):
            log = run(
                *machine.command("journalctl -n 40 -u 'synod*' -u sshd | cut -c-260"), check=False
            )
            print(f"--- the log of {machine.host_name}\n{log}")
        raise
    finally:
        for machine in booted:
            machine.power_off()
