"""The faults with even numbers."""

import signal
from pathlib import Path

from scenarios.harness.base import run
from scenarios.trial import images, outside
from scenarios.trial.apps import FRONT, GATEWAY, ORDERS, PRICING, SHOP, Elsewhere, Project
from scenarios.trial.clients import SINGLE_CLIENT
from scenarios.trial.faults import API, CACHE, CPU, DB, GC, LOCK, MEMORY, TRAFFIC, WEB, WORKER, fault
from scenarios.trial.unsealed.faults import DISCORD, FOOD, GYM, HACHYDERM, LAB, OBS, POSTHOG, Steps

HERE = Path(__file__).resolve().parent / "programs"
NEWER_POSTGRES = images.CACHE / "extra"
END_SESSIONS = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app';"


def install() -> None:
    """Installs what this half needs from conda-forge. Call it before `main`, whose namespaces have no network."""
    if not NEWER_POSTGRES.exists():
        run("micromamba", "create", "-y", "-p", NEWER_POSTGRES, "-c", "conda-forge", "postgresql=16")


@fault(2, "avocet", LAB + "database/pg-exclusive-lock.yaml", "GET /products/{n}", place=rf"{DB}|table products", mechanism=LOCK, logs=False, at_night=True)
def migration_holds_a_table_lock(app: Project) -> Steps:
    app.database()
    app.program("web", SHOP)
    yield
    yield
    app.session("BEGIN; ALTER TABLE products ADD weight int;")


@fault(4, "bittern", LAB + "database/mysql-missing-index.yaml", "GET /customers/{n}/orders",
       place=rf"{DB}|FROM orders", mechanism=r"\bindex|\bscan|WHERE customer|rows (read|examined)|reads? (\S+ ){0,4}rows", logs=False)
def index_is_dropped(app: Project) -> Steps:
    app.database(cpus=0.1)
    app.program("web", SHOP)
    yield
    yield
    app.sql("DROP INDEX orders_customer", "app")


@fault(6, "curlew", LAB + "deploy/order-service-memory-leak.yaml", "GET /shipments/{n}", place=WEB, mechanism=rf"{GC}|{MEMORY}|leak", logs=False)
def release_leaks_small_objects(app: Project) -> Steps:
    app.program("web", HERE / "Shipments.java", cpus=0.15)
    yield
    yield
    app.upgrade("web")


@fault(8, "dunlin", LAB + "deploy/recommendation-memory-leak.yaml", "GET /suggestions/{n}", place=WEB, mechanism=rf"{MEMORY}|leak", logs=False)
def release_leaks_until_it_is_killed(app: Project) -> Steps:
    app.program("web", HERE / "suggestions.go", mem_limit="40m")
    yield
    yield
    app.upgrade("web")


@fault(10, "egret", LAB + "infra/traffic-spike.yaml", "GET /quotes/{n}", place=rf"{API}|{WEB}", mechanism=TRAFFIC, logs=False)
def traffic_grows_fivefold(app: Project) -> Steps:
    app.program("api", PRICING, cpus=0.08)
    app.program("web", GATEWAY)
    yield
    yield
    app.clients.add("GET /quotes/{n}", 4)


@fault(12, "finch", LAB + "network/network-delay-product-catalog.yaml", "GET /pages/{n}",
       place=rf"{API}|network", mechanism=r"network|packet|round.trip|\brtt\b|retransmi|bandwidth", logs=False)
def network_delays_responses(app: Project) -> Steps:
    app.program("api", SHOP)
    app.program("web", GATEWAY)
    yield
    yield
    # A token bucket delays packets on kernels without netem too.
    device = run(*app.beside("api"), "ip", "route", "show", "default").split("dev")[1].split()[0]
    run(*app.beside("api"), "tc", "qdisc", "add", "dev", device, "root", "tbf", "rate", "280kbit", "burst", "1600", "latency", "5s")


@fault(14, "gannet", GYM + "update_incompatible_correlated", "GET /products/{n}",
       place=DB, mechanism=r"incompatible|not compatible|version 1[56]|upgrade", logs=True, is_elsewhere=True)
def database_gets_an_incompatible_version(app: Elsewhere) -> Steps:
    app.database()
    app.program("web", SHOP)
    yield
    yield
    # A supervisor restarts the server after each failure.
    app.start_database(NEWER_POSTGRES / "bin")
    while not app.clients.ended.wait(10):
        app.start_database(NEWER_POSTGRES / "bin")


@fault(16, "heron", GYM + "missing_env_variable_astronomy_shop", "GET /pages/{n}",
       place=WEB, mechanism=r"API_URL|variable|invalid.url", logs=True, at_night=True)
def variable_is_missing(app: Project) -> Steps:
    app.program("api", SHOP)
    app.program("web", GATEWAY)
    yield
    yield
    del app.services["web"]["environment"]["API_URL"]
    app.release()


@fault(18, "ibis", GYM + "storage_user_unregistered-1", "GET /products/{n}",
       place=DB, mechanism=r"authenticat|password|\brole\b|log.?in|28P01|credential", logs=True, is_elsewhere=True)
def database_user_is_dropped(app: Elsewhere) -> Steps:
    app.database()
    app.program("web", SHOP)
    yield
    yield
    app.sql(f"ALTER ROLE app NOLOGIN; {END_SESSIONS} REASSIGN OWNED BY app TO postgres; DROP OWNED BY app; DROP ROLE app;")


@fault(20, "jackdaw", GYM + "valkey_memory_disruption", "POST /carts/{n}", "GET /carts/{n}", place=CACHE, mechanism=MEMORY, logs=True)
def cache_is_full(app: Project) -> Steps:
    app.cache("--maxmemory", "16mb", "--save", "")
    app.program("web", SHOP)
    yield
    yield
    app.redis("".join(f"SETRANGE export:{number} 1000000 x\n" for number in range(30)))


@fault(22, "kestrel", GYM + "ephemeral_port_range_hotel_reservation", "GET /pages/{n}",
       place=WEB, mechanism=r"\bports\b|port.range|EADDRNOTAVAIL|assign requested address|sysctl|TIME.WAIT", logs=True)
def local_ports_run_out(app: Project) -> Steps:
    app.program("api", SHOP)
    app.program("web", FRONT)
    yield
    yield
    app.services["web"]["sysctls"] = {"net.ipv4.ip_local_port_range": "32768 32787"}
    app.release()


@fault(24, "lapwing", GYM + "gc_capacity_degradation", "GET /hotels/{n}", place=WEB, mechanism=rf"{GC}|GOGC", logs=False)
def collector_runs_too_often(app: Project) -> Steps:
    app.program("web", HERE / "hotels.go", cpus=0.12)
    yield
    yield
    app.configure("web", GOGC="2")
    app.clients.add("GET /hotels/{n}", 1.5)


@fault(26, "magpie", GYM + "auth_miss_mongodb", "GET /orders/{n}", place=rf"{DB}|pg_hba", mechanism=r"\bssl\b|\btls\b|encryption|pg_hba", logs=True, at_night=True)
def database_requires_tls(app: Project) -> Steps:
    app.database()
    app.program("web", ORDERS)
    yield
    yield
    rules = Path(f"/proc/{app.pid('db')}/root{images.PGDATA}/pg_hba.conf")
    rules.write_text(rules.read_text().replace("host all all all md5", "hostssl all all all md5"))
    app.sql(f"SELECT pg_reload_conf(); {END_SESSIONS}")


@fault(28, "nightjar", GYM + "k8s_target_port-misconfig", "GET /pages/{n}", place=WEB, mechanism=r"\bport\b|9090|listen", logs=False)
def route_has_the_wrong_port(app: Project) -> Steps:
    app.program("web", SHOP)
    yield
    yield
    app.services["web"]["x-synod"]["port"] = 9090
    app.release()


@fault(30, "oriole", OBS + "2026-11-05-post-mortem.md", "GET /packages/{n}", place=rf"{API}|{WORKER}", mechanism=rf"{MEMORY}|CONCURRENCY", logs=True)
def more_workers_exhaust_the_backend(app: Project) -> Steps:
    app.cache()
    app.program("api", HERE / "sources.py", {"STORE_URL": app.partner}, mem_limit="80m", cpus=0.15)
    app.program("worker", HERE / "sources.py", {"CONCURRENCY": "4"}, command=["worker"], cpus=0.05)
    app.program("web", HERE / "sources.py")
    yield
    yield
    app.redis("""EVAL "for n = 1, 20000 do redis.call('LPUSH', KEYS[1], cjson.encode({'prepare_diff', n, ''})) end" 1 queue:default""")
    app.configure("worker", CONCURRENCY="8")


@fault(32, "petrel", OBS + "2025-12-10-post-mortem.md", "POST /sessions/{n}", place=WEB, mechanism=r"ImportError|cannot import|dependency|library", logs=True)
def release_needs_a_newer_library(app: Project) -> Steps:
    app.cache()
    app.program("web", HERE / "sessions.py")
    yield
    yield
    app.upgrade("web")


@fault(34, "quail", DISCORD + "cascading-node-failures.md", "GET /products/{n}",
       place=DB, mechanism=r"too many (clients|connections)|connection (slots|limit)|max_connections|53300|\d+ (\w+ ){0,3}connections|out of connections", logs=True)
def connections_surge(app: Project) -> Steps:
    app.database("-c", "max_connections=40")
    app.program("web", HERE / "community.py")
    yield
    yield
    app.clients.add("GET /exports/{n}", 1, [SINGLE_CLIENT])


@fault(36, "redshank", DISCORD + "all-services-outage.md", "GET /categories/{n}", place=DB, mechanism=rf"vacuum|{CPU}", logs=False)
def vacuum_saturates_the_database(app: Project) -> Steps:
    app.database(cpus=0.1)
    app.program("web", SHOP)
    yield
    yield
    # These tables are small, so the vacuum repeats to last as long as one of a large table.
    for table in ("orders", "products"):
        app.session(f"SET default_statistics_target = 10000; VACUUM (ANALYZE, DISABLE_PAGE_SKIPPING) {table} \\watch 0.01")


@fault(38, "siskin", POSTHOG + "2025-10-21-feature-flags-recurring-outages.md, October 24", "GET /flags/{n}",
       place=WEB, mechanism=r"\b429\b|rate.limit|too many requests", logs=False)
def rate_limit_sees_one_client(app: Project) -> Steps:
    app.program("web", HERE / "decide.mjs")
    yield
    yield
    app.upgrade("web")


@fault(40, "tern", HACHYDERM + "2023-07-16-security-redis-cache-exposed", "POST /carts/{n}", place=CACHE, mechanism=r"read.?only|replica\b", logs=True, at_night=True)
def cache_becomes_a_replica(app: Project) -> Steps:
    app.cache()
    app.program("web", SHOP)
    yield
    yield
    app.redis(f"REPLICAOF {outside.ADDRESS} 7999")


@fault(42, "vireo", HACHYDERM + "2022-12-18-unexpected-growth-and-unknown-media-caching", "GET /avatars/{n}?sig=a{n}",
       place=WEB, mechanism=r"CACHE_KEY|\b403\b|forbidden|cach(e|ing)", logs=False)
def cache_setting_breaks_media(app: Project) -> Steps:
    app.program("api", HERE / "media.mjs")
    app.program("web", HERE / "media.mjs", {"CACHE_KEY": "url"})
    yield
    yield
    app.configure("web", CACHE_KEY="path")


@fault(44, "wagtail", FOOD + "2026-12-23-ovh1-vms-paused-staging-forum-down.md", "GET /pages/{n}",
       place=API, mechanism=r"paused|frozen|stopped|\bhangs?\b|\bhung\b|(not|n't|never) (answer|respond)|no (answer|response|spans)|unresponsive|silent|time[sd]? ?out", logs=True, is_elsewhere=True)
def backend_is_paused(app: Elsewhere) -> Steps:
    app.program("api", SHOP)
    app.program("web", FRONT)
    yield
    yield
    app.running["api"].send_signal(signal.SIGSTOP)


@fault(46, "warbler", FOOD + "2026-11-08-moji-docker-vm-oom.md", "GET /facets/{n}",
       place=API, mechanism=r"refus|\bdown\b|unreachable|not running|stopped|killed|no (instance|spans)|silent|\bgone\b", logs=False, is_elsewhere=True)
def dead_service_causes_a_slow_fallback(app: Elsewhere) -> Steps:
    app.database()
    app.program("api", SHOP)
    app.program("web", HERE / "facets.py")
    yield
    yield
    app.stop("api")


@fault(48, "wren", FOOD + "2026-08-10-superset-upgrade-issue.md", "GET /charts/{n}", place=rf"{WEB}|{DB}", mechanism=r"column|currency|migration|schema|42703", logs=True)
def upgrade_lacks_its_migration(app: Project) -> Steps:
    app.database()
    app.program("web", HERE / "Charts.java")
    yield
    yield
    app.upgrade("web")
