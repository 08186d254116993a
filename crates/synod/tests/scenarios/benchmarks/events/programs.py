"""Runs the programs whose logs make up the corpus."""

import http.client
import os
import random
import shutil
from functools import cache
from pathlib import Path

from scenarios.harness.base import get, packaged, postgres_programs, run, start, wait_for

NGINX_REQUESTS, POSTGRES_TRANSACTIONS = 10_000, 1_500
NGINX_ADDRESS = "127.0.0.1:8081"
NGINX_CONFIG = """daemon off; master_process off; pid nginx.pid; error_log stderr crit;
events {{}}
http {{
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    access_log access.log combined;
    keepalive_requests 1000000;
    server {{ listen {address}; root site; location ~ ^/(products|orders|search) {{ try_files /$1.html =404; }} }}
}}"""
FILES = ["index.html", "products.html", "orders.html", "search.html", "static/app.js", "static/app.css", "static/logo.svg", "favicon.ico"]
PATHS = ["/", "/products/{id}", "/products/{id}", "/products/{id}?ref=mail", "/orders/{id}", "/search?q={word}", "/{word}.php"]
WORDS = "lamp kettle boots scarf tent drill chair novel puzzle candle helmet blanket".split()
SYSTEMS = ["Windows NT 10.0; Win64; x64", "Macintosh; Intel Mac OS X 10_15_7", "X11; Linux x86_64", "Linux; Android 14; K"]


@cache
def logger() -> Path:
    """Builds `logger.go` as a static program."""
    # BusyBox already has a `logger`.
    program = Path("shop").resolve()
    offline = {"CGO_ENABLED": "0", "GOTOOLCHAIN": "local", "GOPROXY": "off"}
    run("go", "build", "-o", program, Path(__file__).with_name("logger.go"), env=os.environ | offline)
    return program


def user_agent(rng: random.Random) -> str:
    system, version = rng.choice(SYSTEMS), rng.randrange(120, 140)
    chrome = f"Mozilla/5.0 ({system}) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/{version}.0.0.0 Safari/537.36"
    firefox = f"Mozilla/5.0 ({system}; rv:{version}.0) Gecko/20100101 Firefox/{version}.0"
    return rng.choices([chrome, firefox, "curl/8.5.0"], [14, 5, 1])[0]


@cache
def nginx_lines(seed: int) -> list[str]:
    """Returns the access log of some visits."""
    rng, home = random.Random(seed), Path("nginx").resolve()
    (home / "site/static").mkdir(parents=True)
    for name in FILES:
        (home / "site" / name).write_bytes(b"x" * rng.randrange(500, 30_000))
    (home / "nginx.conf").write_text(NGINX_CONFIG.format(address=NGINX_ADDRESS))

    server = start("nginx", packaged("nginx", "usr/sbin/nginx"), "-e", "stderr", "-p", home, "-c", "nginx.conf", cwd=home)
    wait_for("nginx", lambda: get(NGINX_ADDRESS, "/"))

    connection = http.client.HTTPConnection(NGINX_ADDRESS)
    paths = PATHS + [f"/{name}" for name in FILES[4:]]
    for _ in range(NGINX_REQUESTS):
        path, referrer = (rng.choice(choices).format(id=rng.randrange(10_000, 100_000), word=rng.choice(WORDS)) for choices in (paths, PATHS[:-1]))
        connection.request("GET", path, headers={"User-Agent": user_agent(rng), "Referer": f"https://shop.example{referrer}"})
        connection.getresponse().read()

    server.terminate()
    server.wait()
    return (home / "access.log").read_text().splitlines()


@cache
def postgres_lines(seed: int) -> list[str]:
    """Returns the statements of `pgbench`, and then the error of a division by zero."""
    # The user `postgres` may not enter the scenario's directory.
    home = Path("/run/corpus")
    home.mkdir()
    shutil.chown(home, "postgres")

    def postgres(program: str, *arguments: str, check: bool = True) -> None:
        variables = {"PGDATA": f"{home}/data", "PGHOST": str(home), "TZ": "UTC"}
        run(postgres_programs() / program, *arguments, check=check, user="postgres", cwd=home, env=variables)

    settings = f"-k {home} -c listen_addresses= -c fsync=off -c log_min_duration_statement=0 -c 'log_line_prefix=%m [%p] %q%u@%d '"
    postgres("initdb", "--no-sync")
    postgres("pg_ctl", "start", "--log=log", f"--options={settings}")
    postgres("pgbench", "--initialize")
    skipped = len((home / "log").read_text().splitlines())

    postgres("pgbench", "--no-vacuum", "--client=4", f"--transactions={POSTGRES_TRANSACTIONS // 4}", f"--random-seed={seed}")
    postgres("psql", "--command=SELECT 1 / 0", check=False)
    postgres("pg_ctl", "stop", "--mode=immediate")

    lines = (home / "log").read_text().splitlines()[skipped:]
    shutil.rmtree(home)
    return [line for line in lines if " duration: " in line] + [line for line in lines if " ERROR: " in line]
