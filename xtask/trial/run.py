"""Injects faults into the reference application, and records what `synod explain` says."""

import argparse
import json
import os
import random
import shutil
import sys
import time
from dataclasses import asdict
from pathlib import Path

if len(sys.argv) < 3:
    # The harness reads the first two arguments when it is imported.
    sys.exit("usage: run.py SYNOD PEERS --mode containers|processes --out DIRECTORY; see README.md")

import faults  # noqa: E402
import faults2  # noqa: E402
import shop  # noqa: E402
from load import Load  # noqa: E402

from scenarios.harness import base as harness  # noqa: E402
from scenarios.harness import judge  # noqa: E402

POLL_SECONDS = 15
ROUNDS = {1: faults.FAULTS, 2: faults2.FAULTS}
MODES: dict[str, type[shop.Containers | shop.Processes]] = {"containers": shop.Containers, "processes": shop.Processes}


def save(file: Path, *command: str) -> None:
    """Saves a command's output whatever its exit code."""
    file.write_text(harness.synod(*command, check=False))


def watch(load: Load, directory: Path, began: float, seconds: float) -> dict[str, int]:
    """Polls until `seconds` after `began`, and returns what the customers saw in that time."""
    directory.mkdir(parents=True, exist_ok=True)
    while True:
        previous = time.monotonic()
        left = began + seconds - previous
        time.sleep(max(0, min(POLL_SECONDS, left)))
        name = f"{time.monotonic() - began:04.0f}"
        save(directory / f"{name}.txt", "explain")
        save(directory / f"{name}.json", "explain", "--output=json")
        seen = {"time": time.strftime("%T"), "poll": name, "machine_load": os.getloadavg()[0], **asdict(load.since(previous))}
        with (directory / "clients.jsonl").open("a") as file:
            print(json.dumps(seen), file=file)
        if left <= POLL_SECONDS:
            for kind in ("txt", "json"):
                shutil.copy(directory / f"{name}.{kind}", directory / f"last.{kind}")
            return asdict(load.since(began))


def try_fault(name: str, site: shop.Shop, load: Load, options: argparse.Namespace) -> dict[str, object]:
    fault, directory = ROUNDS[options.round][name], options.out / name
    result: dict[str, object] = {"fault": name, "place": fault.place, "cause": fault.cause, "source": fault.source}
    began = time.monotonic()
    try:
        with fault.inject(site):
            result["during"] = watch(load, directory / "during", began, options.fault_seconds)
            began = time.monotonic()
            for service in ("nginx", "web", "worker", "db", "redis"):
                save(directory / f"{service}.txt", "explain", "service", f"shop-{service}")
                save(directory / f"{service}.log", "job", "logs", "--stderr", f"shop-{service}")
    except Exception as error:
        result["error"] = str(error)
    result["after"] = watch(load, directory / "after", began, options.recovery_seconds)
    return result


def trial(archives: list[str], options: argparse.Namespace) -> None:
    site, load = MODES[options.mode](archives), Load()
    results: list[dict[str, object]] = []

    def record(result: dict[str, object]) -> None:
        results.append(result)
        (options.out / "results.json").write_text(json.dumps(results, indent=1))
        print(time.strftime("%T"), {key: value for key, value in result.items() if key not in ("cause", "source")})

    record({"start": watch(load, options.out / "start", time.monotonic(), options.start_seconds)})
    if options.healthy:
        end = time.monotonic() + options.healthy * 60
        while (began := time.monotonic()) < end:
            service = random.choice(("web", "worker"))
            site.release(service)
            seconds = min(random.uniform(120, 300), end - began)
            record({"release": service, "after": watch(load, options.out / f"release-{site.version}", began, seconds)})
    else:
        for name in options.faults or ROUNDS[options.round]:
            record(try_fault(name, site, load, options))
    if any("error" in result for result in results):
        sys.exit("a fault could not be injected or undone; see results.json")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("synod")
    parser.add_argument("peers")
    parser.add_argument("--mode", choices=MODES, required=True)
    parser.add_argument("--out", type=lambda path: Path(path).resolve(), required=True)
    parser.add_argument("--round", type=int, choices=ROUNDS, default=1)
    # The help lists no names, so that whoever improves the diagnosis can stay blind.
    parser.add_argument("--faults", nargs="+", default=[], metavar="NAME", help="inject only these of the round's faults")
    parser.add_argument("--healthy", type=float, metavar="MINUTES", help="release harmlessly instead of injecting faults")
    parser.add_argument("--start-seconds", type=float, default=180)
    parser.add_argument("--fault-seconds", type=float, default=75)
    parser.add_argument("--recovery-seconds", type=float, default=75)
    options = parser.parse_args()
    if unknown := [name for name in options.faults if name not in ROUNDS[options.round]]:
        parser.error(f"round {options.round} has no fault {unknown[0]}")
    archives = judge.build_images()
    harness.main(lambda: trial(archives, options))


if __name__ == "__main__":
    main()
