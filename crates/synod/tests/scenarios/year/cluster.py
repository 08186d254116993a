"""Three machines from `synod init`, the laptop that operates them, and the ways to look at them."""

import http.client
import json
import os
import signal
import subprocess
import tempfile
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from reference.push import Registry
from scenarios.harness import conditions
from scenarios.harness.base import SCALE, run, url_host, wait_for
from scenarios.harness.booted import GATEWAY, Booted, make_share, phase
from scenarios.harness.laptop import BUCKET, INIT, S3_URL, WEBHOOK, connect, start_bucket, start_sshd

COMMAND_SECONDS = 600 * SCALE


@dataclass(frozen=True)
class Result:
    command: str
    status: int
    output: str

    def __str__(self) -> str:
        return f"`{self.command}` exits with {self.status}: {self.output.strip()[-1500:]}"


class Command:
    """A command that the operator has typed, in the directory of a project or at home."""

    def __init__(self, laptop: Booted, text: str, project: str = ".") -> None:
        phase(f"  {project}$ {text}")
        self.text, self.output = text, tempfile.TemporaryFile("w+", errors="replace")
        self.process = subprocess.Popen(
            laptop.command(f"cd {project} && {text}"),
            stdin=subprocess.DEVNULL,
            stdout=self.output,
            stderr=self.output,
            start_new_session=True,
        )

    def kill(self) -> None:
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)

    def printed(self) -> str:
        """Returns the output so far, without moving the offset at which the command writes."""
        return os.pread(self.output.fileno(), 1 << 20, 0).decode(errors="replace")

    def wait(self) -> Result:
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(COMMAND_SECONDS)
        hangs = self.process.poll() is None
        self.kill()
        with self.output, open("commands.log", "a") as log:
            self.output.seek(0)
            result = Result(self.text, self.process.wait(), self.output.read())
            print(f"$ {self.text}\n{result.output}[{result.status}]", file=log)
        assert not hangs, f"killed after {COMMAND_SECONDS:.0f} s: {result}"
        return result


class Cluster:
    def __init__(self, program: Path, states: set[str]) -> None:
        make_share()
        #: The conditions in which servers are delivered.
        self.conditions = states
        #: The host of the bucket, the chat and the payment provider.
        self.outside = url_host(conditions.GATEWAY_V6) if "ipv6" in states else GATEWAY
        #: What the operator adds to a command that sets up a machine.
        self.consent = "--yes --open-firewall" if "ufw" in states else "--yes"
        self.laptop = Booted(1, "laptop", program)
        #: All servers that there have been.
        self.servers: list[Booted] = []
        #: The servers that the sites' DNS records point at.
        self.members: list[Booted] = []

    def set_up(self) -> None:
        self.laptop.boot()
        connect(self.laptop)
        if "nat" in self.conditions:
            conditions.move_outside(self.laptop)
        if "ipv6" in self.conditions:
            conditions.offer_ipv6(9000, 8099, 7002)
            conditions.keep_only_ipv6(self.laptop)
        self.members = [self.rent() for _ in range(3)]
        key, secret = start_bucket()
        store, chat = (url.replace(GATEWAY, self.outside) for url in (S3_URL, WEBHOOK))
        self.laptop.write("/root/aws", f"export AWS_ENDPOINT_URL='{store}' AWS_ACCESS_KEY_ID={key} AWS_SECRET_ACCESS_KEY={secret}")
        self.must(f". ./aws && {INIT} {self.consent} --backup-to {BUCKET} --notify '{chat}'")

    def rent(self, file_system: str = "ext4") -> Booted:
        """Returns a new server with systemd and sshd."""
        server = Booted(len(self.servers) + 2, chr(ord("a") + len(self.servers)))
        self.servers.append(server)
        server.add_disk(file_system)
        # Three applications need more memory than three small machines have.
        if "small" in self.conditions and len(self.servers) == 2:
            server.memory_mib = 1024
        server.boot()
        if "ipv6" in self.conditions:
            conditions.keep_only_ipv6(server)
        start_sshd(self.laptop, server, conditions.translate(server) if "nat" in self.conditions else "")
        if "docker" in self.conditions:
            conditions.install_docker(server)
        if "ufw" in self.conditions:
            conditions.enable_ufw(server)
            # The script pushes the images, and has no SSH.
            server.run(f"ufw allow from {self.outside.strip('[]')} to any port 2382,9000 proto tcp")
        return server

    def close(self, logs: Path) -> None:
        for machine in (self.laptop, *self.servers):
            machine.power_off()
        for server in self.servers:
            journal = run("journalctl", "--directory", server.root / "var/log/journal", check=False, errors="replace")
            (logs / f"{server.host_name}.log").write_text(journal)

    def cut_off(self, machine: Booted) -> None:
        """Drops the packets between a machine and the other members."""
        others = ", ".join(one.address for one in self.members if one is not machine)
        ip = "ip6" if ":" in machine.address else "ip"
        rules = f"{ip} saddr {machine.address} {ip} daddr {{ {others} }} drop; {ip} daddr {machine.address} {ip} saddr {{ {others} }} drop;"
        for member in self.members:
            run(*member.enter, "nft", f"table inet partition {{ chain cut {{ type filter hook prerouting priority -400; {rules} }}; }}")

    def reconnect(self) -> None:
        for member in self.members:
            run(*member.enter, "nft", "delete table inet partition")

    def type(self, command: str, project: str = ".") -> Result:
        return Command(self.laptop, command, project).wait()

    def must(self, command: str, project: str = ".") -> Result:
        result = self.type(command, project)
        assert result.status == 0, result
        return result

    def log_in_colleague(self) -> str:
        """Returns a prefix for the commands of someone who has SSH, but none of the files that `init` has left."""
        home = self.laptop.run("mktemp --directory").strip()
        prefix = f"XDG_CONFIG_HOME={home} XDG_RUNTIME_DIR={home} "
        self.must(f"{prefix}synod login root@{self.members[-1].host_name}")
        return prefix

    def query(self, arguments: str) -> list[Any]:
        return [json.loads(line) for line in self.laptop.run(f"synod {arguments} --output json").splitlines()]

    def diagnosis(self) -> Any:
        return json.loads(self.laptop.run("synod explain --output json"))

    def machine(self, target: str) -> Booted:
        """Finds the `leader`, or the machine of `APPLICATION/SERVICE`. Unlike names, these repeat in a replay."""

        def find() -> Booted | None:
            if target == "leader":
                summary = self.diagnosis()["summary"]
                return next((one for one in self.members if f" {one.host_name} leads" in summary), None)
            nodes = [instance["node"] for instance in self.query(f"ps {target}")]
            return next((one for one in self.members if one.host_name in nodes), None)

        return wait_for(f"the machine of {target}", find)

    def registry_login(self) -> tuple[str, tuple[str, str]]:
        """Returns the registry's URL and a key pair, and makes this process trust it."""
        [pair], member = self.query("object key"), self.members[0]
        os.environ["SSL_CERT_FILE"] = str(member.root / "etc/synod/cluster.pem")
        return f"https://{url_host(member.address)}:{member.s3_port()}", (pair["access_key"], pair["secret_key"])

    def registry(self) -> Registry:
        url, pair = self.registry_login()
        return Registry(url, *pair)

    def request(self, first: int, path: str, body: bytes | None, headers: dict[str, str], seconds: float) -> tuple[int, bytes]:
        """Asks the first machine that accepts a connection, as a browser does with DNS records."""
        first %= len(self.members)
        for machine in self.members[first:] + self.members[:first]:
            with closing(http.client.HTTPConnection(machine.address, 80, timeout=SCALE)) as connection:
                try:
                    connection.connect()
                except OSError:
                    continue
                connection.sock.settimeout(seconds * SCALE)
                connection.request("GET" if body is None else "POST", path, body, headers)
                response = connection.getresponse()
                return response.status, response.read()
        raise ConnectionError("no machine accepts a connection")
