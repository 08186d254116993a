"""The limits of Compose files, which the command line reads."""

## alone
## test: compose_files_keep_their_limits

import json
import tempfile
from pathlib import Path
from typing import Any

from scenarios.harness.base import main
from scenarios.limits.checks import MIB, Refused, check, check_cases, run_synod


def compose() -> None:
    with tempfile.TemporaryDirectory(dir=".") as directory:

        def read(text: str, variables: str = "") -> None:
            Path(directory, ".env").write_text(variables)
            Path(directory, "compose.yaml").write_text(text)
            file = f"{directory}/compose.yaml"
            done = run_synod("deploy", file, "--print-config", "--project-name=p")
            if done.returncode:
                refused = json.loads(done.stdout)["refused"] if done.stdout else ""
                raise Refused(f"{done.stderr} {refused}")

        def project(**settings: Any) -> str:
            return json.dumps({"services": {"a": {"image": "a", **settings}}})

        def services(count: int) -> None:
            read(json.dumps({"services": {f"s{n}": {"image": "a"} for n in range(count)}}))

        def value(size: int) -> None:
            read(project(labels={"a": "$V"}), "V=" + "v" * size)

        def values(count: int) -> None:
            read(project(labels={f"l{n}": "$V" for n in range(count)}), "V=" + "v" * (256 << 10))

        def nested(depth: int) -> None:
            read(project(labels={"a": "${V:-" * depth + "v" + "}" * depth}))

        def aliases(count: int) -> None:
            items, uses = ", ".join(["x"] * 500), ", ".join(["*items"] * count)
            read(f"x-a: &items [{items}]\nx-b: [{uses}]\nservices: {{a: {{image: a}}}}")

        def includes(count: int) -> None:
            for number in range(count):
                service = {"services": {f"s{number}": {"image": "a"}}}
                Path(directory, f"{number}.yaml").write_text(json.dumps(service))
            names = [f"{number}.yaml" for number in range(count)]
            read(json.dumps({"include": names, "services": {"a": {"image": "a"}}}))

        def chain(length: int) -> None:
            links = {f"s{n + 1}": {"extends": {"service": f"s{n}"}} for n in range(length)}
            read(json.dumps({"services": {"s0": {"image": "a"}, **links}}))

        def ports(count: int) -> None:
            read(project(ports=[f"{8000 + n}:{8000 + n}" for n in range(count)]))

        def mounts(count: int) -> None:
            read(project(tmpfs=[f"/m{n}" for n in range(count)]))

        large = "larger than 1048576 bytes"
        check(
            ("a Compose file", MIB, MIB + 1, large, lambda n: read(project().ljust(n))),
            ("a file of variables", MIB, MIB + 1, large, lambda n: read(project(), "#" * n)),
            ("services in a file", 200, 201, "at most 200 services", services),
            ("a value", 256 << 10, (256 << 10) + 1, "larger than 262144", value),
            ("values of 256 KiB", 15, 17, "4194304 bytes", values),
            ("nested variables", 32, 33, "more than 32 deep", nested),
            ("aliases of 500 items", 490, 500, "invalid YAML", aliases),
            ("included files, each with its .env", 50, 51, "at most 100 files", includes),
            ("a chain of extends", 16, 17, "longer than 16", chain),
            ("published ports", 15, 16, "at most 15 ports", ports),
            ("mounts", 64, 65, "at most 64 mounts", mounts),
            has_node=False,
        )


main(lambda: check_cases(compose))
