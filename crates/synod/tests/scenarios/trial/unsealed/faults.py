"""The faults with odd numbers. A source is a repository on GitHub, and an entry in it."""

import json
import ssl
import time
from collections.abc import Iterator
from pathlib import Path

from scenarios.harness.base import run, wait_for
from scenarios.trial import outside
from scenarios.trial.apps import FRONT, GATEWAY, ORDERS, PRICING, SHOP, Elsewhere, Project
from scenarios.trial.clients import SINGLE_CLIENT
from scenarios.trial.faults import API, CACHE, CPU, DB, GC, LOCK, MEMORY, TRAFFIC, WEB, WORKER, fault

HERE = Path(__file__).resolve().parent / "programs"
LAB = "coroot/rca-lab scenarios/"
GYM = "SREGym/SREGym Problem List.md: "
OBS = "openSUSE/obs-landing _posts/deployments/"
DISCORD = "python-discord/infra docs/docs/post-mortems/posts/"
POSTHOG = "PostHog/post-mortems "
HACHYDERM = "hachyderm/community blog/incidents/"
FOOD = "openfoodfacts/openfoodfacts-infrastructure docs/reports/"
Steps = Iterator[None]


@fault(1, "alder", LAB + "database/pg-analytics-queries.yaml", "GET /categories/{n}",
       place=rf"{DB}|insights", mechanism=rf"{CPU}|insights|sum\(o\.total|(heavy|long|expensive)\S* (quer|statement)", logs=False)
def reports_saturate_the_database(app: Project) -> Steps:
    app.database(cpus=0.1)
    app.program("web", SHOP)
    yield
    yield
    app.program("insights", HERE / "insights.py")
    app.release()


@fault(3, "birch", LAB + "database/mysql-lock-contention.yaml", "POST /orders/{n}", "GET /orders/{n}",
       place=rf"{DB}|\borders\b", mechanism=LOCK, logs=True, at_night=True)
def stalled_transaction_holds_row_locks(app: Project) -> Steps:
    app.database("-c", "lock_timeout=5s")
    app.program("web", ORDERS)
    yield
    yield
    app.session("BEGIN; SELECT id FROM orders WHERE id <= 500 FOR UPDATE;")


@fault(5, "cedar", LAB + "deploy/order-service-gc-regression.yaml", "GET /accounts/{n}", place=WEB, mechanism=GC, logs=False)
def release_copies_into_a_useless_cache(app: Project) -> Steps:
    app.program("web", HERE / "Ledger.java", cpus=0.15)
    yield
    yield
    app.upgrade("web")


@fault(7, "dogwood", LAB + "deploy/product-catalog-gc-pressure.yaml", "GET /pages/{n}", place=API, mechanism=rf"{GC}|{CPU}", logs=False)
def release_churns_buffers(app: Project) -> Steps:
    app.program("api", HERE / "catalog.go", cpus=0.12)
    app.program("web", GATEWAY)
    yield
    yield
    app.upgrade("api")


@fault(9, "ebony", LAB + "deploy/review-service-event-loop.yaml", "GET /reviews/{n}",
       place=WEB, mechanism=rf"{CPU}|event.loop|distance|isAcceptable", logs=False)
def release_blocks_the_event_loop(app: Project) -> Steps:
    app.program("web", HERE / "reviews.mjs", cpus=0.12)
    yield
    yield
    app.upgrade("web")


@fault(11, "ginkgo", LAB + "network/dns-slow-resolution.yaml", "GET /rates/{n}",
       place=r"\bdns\b|resolver|name.?server|look.?up|partner", mechanism=r"\bdns\b|resol(ver|ving|ution|ves?\b)|name.?server|look.?up", logs=False, at_night=True)
def lookups_are_slow(app: Project) -> Steps:
    app.program("web", GATEWAY, {"API_URL": app.partner})
    yield
    yield
    outside.lookup_delays[f"partner.{app.name}.example"] = 0.5


@fault(13, "hazel", GYM + "faulty_image_correlated", "GET /pages/{n}",
       place=rf"{WEB}|{API}", mechanism=r"\bimage\b|cannot find module|module.?not.?found|no module named", logs=True)
def all_images_are_broken(app: Project) -> Steps:
    app.program("api", GATEWAY, {"API_URL": app.partner})
    app.program("web", GATEWAY)
    yield
    yield
    app.upgrade("api", "web", without="app/kit.mjs")


@fault(15, "juniper", GYM + "incorrect_port_assignment", "GET /pages/{n}", place=WEB, mechanism=r"8080|API_URL|\bport\b", logs=True)
def address_has_the_wrong_port(app: Project) -> Steps:
    app.program("api", SHOP)
    app.program("web", GATEWAY)
    yield
    yield
    app.configure("web", API_URL="http://api:8080")


@fault(17, "larch", GYM + "revoke_auth_mongodb-1", "GET /products/{n}",
       place=rf"{DB}|table products", mechanism=r"permission|privilege|42501|revoke", logs=True, is_elsewhere=True)
def privileges_are_revoked(app: Elsewhere) -> Steps:
    app.database()
    app.program("web", SHOP)
    yield
    yield
    app.sql("REVOKE ALL ON products FROM app")


@fault(19, "maple", GYM + "valkey_auth_disruption", "POST /carts/{n}", "GET /carts/{n}",
       place=CACHE, mechanism=r"auth|password|credential|log.?in", logs=True, at_night=True)
def cache_gets_a_password(app: Project) -> Steps:
    app.cache()
    app.program("web", SHOP)
    yield
    yield
    app.redis("CONFIG SET requirepass c0rrecth0rse\nCLIENT KILL TYPE normal\n")


@fault(21, "nutmeg", GYM + "edge_request_filter_cpu_saturation", "GET /search?q=item{n}",
       place=WEB, mechanism=rf"{CPU}|regex|regular expr|backtrack|\bscreen\b", logs=False)
def filter_backtracks(app: Project) -> Steps:
    app.program("web", HERE / "storefront.py", cpus=0.1)
    yield
    yield
    app.clients.add("GET /search?q=" + "a" * 23 + "!", 0.2, [SINGLE_CLIENT])


@fault(23, "olive", GYM + "capacity_decrease_rpc_retry_storm", "GET /quotes/{n}",
       place=API, mechanism=rf"retr(y|ie)|{CPU}|{TRAFFIC}", logs=True)
def retries_outlast_a_shortage(app: Project) -> Steps:
    app.program("api", PRICING, cpus=0.1)
    app.program("web", HERE / "checkout.py")
    yield
    yield
    groups = dict(line.split(":")[1:] for line in Path(f"/proc/{app.pid('api')}/cgroup").read_text().splitlines())
    controller = next((name for name in groups if "cpu" in name.split(",")), "")
    quota = Path(f"/sys/fs/cgroup/{controller}{groups[controller]}", "cpu.cfs_quota_us" if controller else "cpu.max")
    usual = quota.read_text()
    quota.write_text("1000")
    time.sleep(30)
    quota.write_text(usual)


@fault(25, "poplar", GYM + "capacity_grace_expiry_hotel_reservation", "GET /pages/{n}",
       place=API, mechanism=r"scaled?\b|stopped|\b(no|0|zero) (\w+ )?(instance|replica)|not running", logs=True)
def automation_scales_to_zero(app: Project) -> Steps:
    app.program("api", SHOP)
    app.program("web", FRONT)
    yield
    yield
    app.services["api"]["deploy"] = {"replicas": 0}
    app.release()


@fault(27, "quince", GYM + "env_variable_shadowing_astronomy_shop", "GET /pages/{n}",
       place=WEB, mechanism=r"api-v1|API_URL|ENOTFOUND|getaddrinfo|\bdns\b|not resolve|unknown (host|name)", logs=True, at_night=True)
def address_has_the_wrong_host(app: Project) -> Steps:
    app.program("api", SHOP)
    app.program("web", GATEWAY)
    yield
    yield
    app.configure("web", API_URL="http://api-v1:8000")


@fault(29, "rowan", OBS + "2026-11-13-post-mortem.md", "GET /users/{n}",
       place=WEB, mechanism=r"IndexError|index out of range|items_count|migration", logs=True, is_elsewhere=True)
def counter_is_not_backfilled(app: Elsewhere) -> Steps:
    app.database()
    app.program("web", HERE / "watchlist.py")
    yield
    yield
    app.sql("ALTER TABLE orders ADD items_count int NOT NULL DEFAULT 0")
    app.program("web", HERE / "watchlist.py", version="1.1")


@fault(31, "spruce", OBS + "2026-03-10-post-mortem.md", "POST /changes/{job}",
       place=rf"{WORKER}|queue|{WEB}", mechanism=r"queue|backlog|\blag|behind|update_index", logs=False, is_elsewhere=True)
def release_floods_a_queue(app: Elsewhere) -> Steps:
    app.cache()
    app.program("worker", HERE / "diffs.py", {"SEARCH_URL": app.partner})
    app.program("web", HERE / "diffs.py")
    yield
    yield
    app.program("web", HERE / "diffs.py", version="1.1")


@fault(33, "tamarind", OBS + "2025-11-05-post-mortem.md", "GET /requests/{n}", "GET /requests/{n}/chart",
       place=rf"{API}|chart", mechanism=rf"{CPU}|chart|/results|collect_results|(workers|threads) are (all )?(busy|taken)", logs=False)
def one_huge_page_takes_all_workers(app: Project) -> Steps:
    app.program("api", HERE / "builds.py", cpus=0.1)
    app.program("web", HERE / "builds.py", {"WEB_CONCURRENCY": "4"})
    yield
    yield
    app.clients.add("GET /requests/7741/chart", 0.1, [SINGLE_CLIENT])


@fault(35, "walnut", DISCORD + "site-cpu-ram-exhaustion.md", "GET /members/{n}", place=WEB, mechanism=rf"{MEMORY}|/bulk", logs=False)
def bulk_update_exhausts_memory(app: Project) -> Steps:
    app.program("web", HERE / "members.py", mem_limit="128m", cpus=0.15)
    yield
    yield
    members = [{"id": number, "roles": [1, 2]} for number in range(80_000)]
    app.clients.add("POST /members/bulk", 0.1, [SINGLE_CLIENT], json.dumps(members).encode())


@fault(37, "yew", POSTHOG + "2026-02-06-feature-flags-cache-degradation.md", "POST /teams/{job}", place=WORKER, mechanism=MEMORY, logs=False)
def one_task_kills_every_worker(app: Project) -> Steps:
    app.database()
    app.cache()
    app.program("worker", HERE / "flags.py", command=["worker"], mem_limit="96m", cpus=0.15)
    app.program("web", HERE / "flags.py")
    yield
    wait_for("the database", lambda: app.sql("SELECT 1"), 90)
    app.sql("CREATE TABLE flags (id serial, team int, filters text); CREATE INDEX ON flags (team)", "app")
    yield
    app.sql("INSERT INTO flags (team, filters) SELECT 2, repeat(md5(n::text), 2000) FROM generate_series(1, 640) n", "app")
    app.clients.add("POST /teams/2", 0.2, [SINGLE_CLIENT])


@fault(39, "acacia", POSTHOG + "2025-09-29-flags-is-down.md", "GET /products/{n}",
       place=rf"{WEB}|{DB}", mechanism=rf"DB_ACQUIRE_MS|\bpool\b|TimeoutError|timed out waiting|{CPU}", logs=True)
def shorter_timeout_meets_a_busy_database(app: Project) -> Steps:
    app.database(cpus=0.1)
    app.program("web", HERE / "evaluator.py", {"DB_ACQUIRE_MS": "60000"})
    yield
    yield
    for _ in range(3):
        app.session("UPDATE products SET price = (SELECT count(DISTINCT md5(o.id::text)) FROM orders o) WHERE id = 60000 - pg_backend_pid() \\watch 0.1")
    app.configure("web", DB_ACQUIRE_MS="300")


@fault(41, "baobab", HACHYDERM + "2023-02-27-tls-media", "GET /pages/{n}",
       place=rf"media|{WEB}", mechanism=r"certificate|expired", logs=True, is_elsewhere=True)
def certificate_expires(app: Elsewhere) -> Steps:
    host, context = f"media.{app.name}.example", ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    new_key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    run("openssl", "req", "-x509", *new_key, "-subj", "/CN=CA", "-keyout", "ca.key", "-out", "ca.pem", cwd=app.directory)
    run("openssl", "req", *new_key, "-subj", f"/CN={host}", "-keyout", "media.key", "-out", "media.csr", cwd=app.directory)

    def issue(days: int) -> None:
        run("openssl", "x509", "-req", "-in", "media.csr", "-CA", "ca.pem", "-CAkey", "ca.key", "-days", str(days), "-out", "media.pem", cwd=app.directory)
        context.load_cert_chain(app.directory / "media.pem", app.directory / "media.key")

    issue(1)
    outside.serve(7443, context)
    app.program("web", FRONT, {"API_URL": f"https://{host}:7443", "SSL_CERT_FILE": str(app.directory / "ca.pem")})
    yield
    yield
    issue(0)


@fault(43, "cypress", HACHYDERM + "2022-12-13-root-filesystem-full", "POST /carts/{n}", "GET /carts/{n}",
       place=CACHE, mechanism=r"\bdisk\b|no space|\bfull\b|MISCONF|persist|ENOSPC", logs=True)
def full_disk_stops_the_cache(app: Project) -> Steps:
    app.cache("--save", "20", "1", tmpfs=["/data:size=8m"])
    app.program("web", SHOP)
    yield
    yield
    run("dd", "if=/dev/zero", f"of=/proc/{app.pid('cache')}/root/data/syslog.1", "bs=4k", "count=4096", check=False)


@fault(45, "elm", FOOD + "2026-12-15-open-prices-scraping.md", "GET /products/{n}", "GET /categories/{n}",
       place=rf"{DB}|{SINGLE_CLIENT}|GET /products(?!/)", mechanism=rf"ILIKE|{SINGLE_CLIENT}|(one|single) (client|address|visitor)|scrap|\bscan|{TRAFFIC}", logs=False)
def scraper_runs_full_scans(app: Project) -> Steps:
    app.database(cpus=0.12)
    app.program("web", SHOP)
    yield
    app.clients.add("GET /products?name=a{n}", 0.02)
    yield
    app.clients.add("GET /products?name=b{n}", 2, [SINGLE_CLIENT])


@fault(47, "fig", FOOD + "2026-10-19-scaleway-04-05-bad-mtu.md", "GET /pages/{n}",
       place=rf"{API}|network", mechanism=r"\bmtu\b|packet|retransmi|network", logs=False)
def path_drops_large_packets(app: Project) -> Steps:
    app.program("api", SHOP)
    app.program("web", GATEWAY)
    yield
    yield
    rules = "table ip path {\nchain input {\ntype filter hook input priority 0\nmeta length > 1200 drop\n}\n}\n"
    run(*app.beside("web"), "nft", "-f", "-", input=rules)
