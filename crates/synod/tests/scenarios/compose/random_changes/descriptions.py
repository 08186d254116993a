"""Writes a service of the model as a program, a Compose file and a job file."""

import json

from scenarios.compose.random_changes.model import Description
from scenarios.harness.boxes import IDLE

SHOP, SOLO = "shop", "solo"
WEB, WORKER, MAILER = JOBS = ("shop-web", "shop-worker", "shop-mailer")
IMAGE = "box:1"
#: The host that the Compose file gives `web`.
SITE = "www.shop.test"


def has_port(job: str) -> bool:
    return job in (WEB, SOLO)


def short_name(job: str) -> str:
    return job.removeprefix(f"{SHOP}-")


def program(job: str, description: Description) -> list[str]:
    """Returns a command whose last two arguments tell its processes apart from all others."""
    serve = 'mkdir -p /www; echo ok >/www/index.html; test -n "$PORT" || PORT=80; httpd -p $PORT -h /www; ' if has_port(job) else ""
    return ["sh", "-c", "exit 1" if description.is_broken else serve + IDLE, job, str(description.mark)]


def compose_file(services: dict[str, tuple[Description, int]]) -> str:
    def entry(job: str, description: Description, count: int) -> dict[str, object]:
        site: dict[str, object] = {"ports": ["80"], "x-synod": {"hosts": [SITE]}} if has_port(job) else {}
        return site | {
            "image": IMAGE,
            "pull_policy": "never",
            "command": [word.replace("$", "$$") for word in program(job, description)],
            "restart": "always",
            "deploy": {"replicas": count, "update_config": {"order": "stop-first"}},
        }

    return json.dumps({"name": SHOP, "services": {short_name(job): entry(job, *service) for job, service in services.items()}})


def job_file(services: dict[str, tuple[Description, int]]) -> str:
    def group(job: str, description: Description, count: int) -> str:
        command, *args = program(job, description)
        network = 'network {\n port "http" {}\n }' if has_port(job) else ""
        return f"""group "{short_name(job)}" {{
            count = {count}
            {network}
            task "main" {{
                driver = "docker"
                config {{
                    image = "{IMAGE}"
                    command = "{command}"
                    args = {json.dumps(args)}
                }}
                resources {{
                    cores = 0.1
                    memory = 64
                }}
            }}
        }}"""

    [first, *others] = services
    application = "" if others or first == SOLO else f'application = "{SHOP}"'
    groups = "\n".join(group(job, *service) for job, service in services.items())
    return f'job "{SHOP if others else first}" {{\n{application}\n{groups}\n}}\n'
