"""The commands' rows. A script undoes its changes, so that it can be repeated."""

import json
import os
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path

from scenarios.benchmarks.interfaces.site import CONSOLE_HOST, DNS_TOKEN, Site, service
from scenarios.benchmarks.interfaces.stopwatch import CLUSTER, ONE, Stopwatch
from scenarios.benchmarks.interfaces.terminal import Terminal, without_login
from scenarios.harness.base import ROOT, STOP_AT_EXIT, SYNOD, start, synod, wait_for
from scenarios.harness.laptop import WEBHOOK

#: The commands that have no row, with their subcommands, by reason.
UNTIMED = {
    "need other machines or systemd": [
        *("init", "join", "upgrade", "machine add", "machine remove", "machine replace", "machine recover", "machine reboot"),
        *("admin member promote", "admin member lead", "backup recovery-file", "object drain", "object forget", "volume move"),
    ],
    "repair a loss or damage": [
        *("volume recover", "volume adopt", "volume cancel-load", "application discard", "backup dismiss-successor"),
        *("object quarantine recover", "object quarantine discard"),
    ],
    "would break the cluster": ["admin auth disable", "admin secrets rotate", "admin network set-range"],
    "run a server or a load": ["server", "worker", "proxy", "up", "demo", "tool etcd", "tool bench", "tool sim"],
    "migrate from another product or version": ["tool takeover", "keyspace snapshot zookeeper", "keyspace snapshot unseal", "keyspace txn resolve"],
    "need a bucket with versions, or old metrics": ["backup extend-locks", "backup repair", "monitor series unpack"],
    "have their tools timed instead": ["mcp"],
}

#: Commands that only read, each with a text that it must print.
OWN_READS = {
    "ps": "web",
    "logs": "ordered",
    "logs web --tail 100": "ordered",
    "logs --since 1h --grep customer=c3": "ordered",
    "logs --access": "/missing",
    "errors": "KeyError",
    "events": "ordered",
    "events --by customer": "c3",
    "events --kind request --percentile 99 --by endpoint": "/",
    "events --trace TRACE": "ordered",
    "monitor profile web": "",
    "deploy --dry-run": "",
    "rollback --dry-run": "",
    "release list": "3",
    "release show": "web",
    "release diff 2 3": "VERSION",
    "release follow": "",
    "releases": "web",
    "history": "web",
    "env web": "VERSION",
    "secret list": "",
    "exec web cat /www/index.html": "ok",
    "cp web:/www/index.html NEW": "",
    "status APP-web": "",
    "top APP-web --once": "",
    "explain service APP-web": "",
    "incidents --application broken": "INCIDENT",
    "incidents INCIDENT": "broken",
    "application show APP": "APP",
    "application forecasts APP": "",
    "application remedies APP": "",
    "job list --application APP": "APP-web",
    "job status APP-web": "APP-web",
    "job logs APP-web": "ordered",
    "route availability HOST": "100 %",
    "service list APP-web": "APP-web",
    "service health APP-web": "",
    "volume backups APP_data --from BUCKET": "",
    """monitor query 'synod_task_threads{service="APP-web"}'""": "APP-web",
}
CLUSTER_READS = {
    "ps --all": "APP",
    "logs --tail 10": "APP",
    "logs --since 1h --grep customer=c3": "APP",
    "errors": "KeyError",
    "events": "",
    "events --by application": "APP",
    "events --kind request --percentile 99 --by application": "APP",
    "events --trace TRACE": "ordered",
    "releases": "APP",
    "history": "",
    "status": "n1",
    "top --once": "n1",
    "explain --changes": "",
    "incidents": "INCIDENT",
    "application": "APP",
    "application list": "APP",
    "application forecasts": "",
    "application remedies": "",
    "job list": "APP",
    "job plan --image box:1 -- true": "w1",
    "job shells": "",
    "job grants": "",
    "job licence": "",
    "job queue": "default",
    "job trial --nodes 10 --tasks 100 --seeds 1": "",
    "machine list": "w1",
    "volume list": "APP",
    "route list": "HOST",
    "route availability": "HOST",
    "route behind-proxy": "",
    "route certificates": "",
    "service list": "APP",
    "monitor query 'sum by (service) (synod_task_threads)' --range 1h": "APP",
    "monitor alerts": "",
    "monitor silence list": "",
    "monitor rules list": "Synod",
    "monitor rules shipped": "Synod",
    "monitor dashboard list": "synod-cluster",
    "monitor dashboard export synod-cluster": "panels",
    "monitor targets": "",
    "notify list": "chat",
    "list synod/job/": "APP",
    "keyspace txn list": "",
    "keyspace lease list": "",
    "keyspace session list": "",
    "keyspace cell list": "main",
    "keyspace alarm list": "",
    "keyspace alarm disarm": "",
    "keyspace endpoint health": "",
    "file list": "",
    "object key": "AWS_ACCESS_KEY_ID",
    "object status": "n1",
    "object scrub": "",
    "object quarantine list": "",
    "backup operations": "",
    "backup list --from BUCKET": "",
    "admin member list": "n1",
    "admin join-token list": "",
    "admin network": "w1",
    "admin network status": "w1",
    "admin auth status": "",
    "admin secrets status": "sealed",
    "admin image list": "box",
    "admin image prune": "",
    "user list": "root",
    "role list": "",
    "credential list": "",
    "tool completion bash": "synod",
    "tool manual NEW": "",
}
#: These exit with 1 when they have findings, such as the site's incident.
FINDINGS = {"explain": "", "doctor": "broken", "doctor --what-if": ""}

Script = Callable[[Terminal], object]
SCRIPTS: list[Script] = []


def script(function: Script) -> Script:
    SCRIPTS.append(function)
    return function


@script
def releases(terminal: Terminal) -> None:
    terminal.application.write(terminal.names["NEW"])
    terminal.own("deploy")
    terminal.own("rollback")


@script
def cancelled_release(terminal: Terminal) -> None:
    terminal.application.write(terminal.names["NEW"])
    terminal.own("deploy --detach --min-healthy-time 1s")
    terminal.own("release cancel")
    terminal.untimed("deploy", directory=terminal.application.name)


@script
def restart(terminal: Terminal) -> None:
    terminal.own("restart web")


@script
def scale(terminal: Terminal) -> None:
    terminal.own("scale web=2")
    terminal.own("scale web=1")


@script
def variables(terminal: Terminal) -> None:
    terminal.own("env web EXTRA=NEW")


@script
def stop_and_start(terminal: Terminal) -> None:
    terminal.own("stop")
    terminal.own("start")


@script
def secrets(terminal: Terminal) -> None:
    terminal.own("secret set first=the-first-value")
    terminal.own("secret import", stdin="second=the-second-value\n")
    terminal.own("secret remove first second")


@script
def single_runs(terminal: Terminal) -> None:
    terminal.own("run --rm web echo hello", "hello")
    terminal.own("job trigger APP-report", "the report is sent")


@script
def jobs(terminal: Terminal) -> None:
    terminal.cluster("job run --image box:1 -- echo hello", "hello")
    terminal.untimed("job run --name NEW --detach --image box:1 -- sh -c 'trap exit TERM; sleep 60 & wait'")
    terminal.cluster("job stop NEW")
    terminal.cluster("job hold --cores 0.1 -- true")


@script
def streams(terminal: Terminal) -> None:
    terminal.until(ONE, "port-forward APP/web 18000:8000", "18000")
    terminal.until(ONE, "logs APP --follow --tail 1", "web")
    terminal.until(CLUSTER, "console --no-browser", "http://")


@script
def quotas(terminal: Terminal) -> None:
    terminal.own("application set APP --memory 8GiB")
    terminal.own("application reset APP")


@script
def environments(terminal: Terminal) -> None:
    name = terminal.names["NEW"]
    store = service("echo an order >>/data/orders; exec sleep 1d", "data:/data", restart="always") | {"x-synod": {"scrub": "rm /data/orders"}}
    project = {"name": name, "x-synod": {"environments": {"production": {}, "staging": {}}}, "services": {"store": store}, "volumes": {"data": {}}}
    Path(name).mkdir()
    Path(name, "compose.yaml").write_text(json.dumps(project))

    timed = partial(terminal.timed, ONE, directory=name)
    timed("deploy --env staging")
    timed("promote staging production")
    timed("copy-data production staging --yes")
    timed("application remove --env staging --volumes --yes")

    terminal.untimed("stop NEW")
    timed("application forget NEW")
    terminal.untimed("application remove NEW --volumes --yes")


@script
def volumes(terminal: Terminal) -> None:
    terminal.own("volume export APP_data NEW.tar")
    terminal.own("volume import APP-NEW NEW.tar --application APP")
    terminal.own("volume remove APP-NEW --yes")


@script
def routes(terminal: Terminal) -> None:
    terminal.own("route set NEW.example.test APP-web")
    terminal.own("route maintenance on HOST")
    terminal.own("route maintenance off HOST")
    terminal.own("route remove NEW.example.test")


@script
def dns(terminal: Terminal) -> None:
    terminal.names["URL"] = terminal.site.dns_url
    trusting = os.environ | {"SSL_CERT_FILE": str(Path("pebble.pem").resolve())}
    terminal.timed(CLUSTER, "dns set --provider cloudflare --server URL other.test", stdin=DNS_TOKEN, env=trusting)
    terminal.cluster(f"dns address w1 {terminal.site.machine.address}")
    terminal.timed(CLUSTER, "dns status", "other.test", statuses=(0, 1))
    terminal.cluster("dns take-over --all")
    terminal.cluster("dns remove other.test")
    terminal.untimed("dns address w1 --unset")


@script
def registered_services(terminal: Terminal) -> None:
    terminal.until(CLUSTER, "service register NEW-first --instance a -- echo promoted", "promoted")
    register = "service register NEW --check ttl:60 --phi 0 --rise 1 --instance"
    with terminal.background(f"{register} a"), terminal.background(f"{register} b"):
        for instance in "ab":
            terminal.retry(f"service report NEW healthy --instance {instance}")
        terminal.cluster("service report NEW healthy --instance a")
        terminal.retry("service health NEW")
        terminal.cluster("service failover NEW")


@script
def silences(terminal: Terminal) -> None:
    terminal.keep("ID", r'"id":"?(\w+)', terminal.own("monitor silence add --application APP --for 1h --output json"))
    terminal.own("monitor silence remove ID")


@script
def dashboards(terminal: Terminal) -> None:
    terminal.names["FILE"] = str(ROOT / "dashboards/cluster.json")
    terminal.cluster("monitor dashboard import FILE --name NEW")
    terminal.cluster("monitor dashboard remove NEW")


@script
def configuration_files(terminal: Terminal) -> None:
    Path("rules.yml").write_text(json.dumps({"groups": [{"name": "all", "rules": [{"record": "up:sum", "expr": "sum(up)"}]}]}))
    expected = {"expr": "up:sum", "eval_time": "1m", "exp_samples": [{"labels": "up:sum", "value": 1}]}
    tests = [{"interval": "1m", "input_series": [{"series": "up", "values": "1 1"}], "promql_expr_test": [expected]}]
    Path("tests.yml").write_text(json.dumps({"rule_files": ["rules.yml"], "tests": tests}))
    Path("prometheus.yml").write_text(json.dumps({"rule_files": ["rules.yml"]}))
    Path("zoo.cfg").write_text("dataDir=/var/lib/zookeeper\nclientPort=2181\n")

    terminal.cluster("monitor rules check rules.yml")
    terminal.cluster("monitor rules test tests.yml")
    terminal.cluster("tool config check prometheus.yml")
    terminal.cluster("tool config zookeeper zoo.cfg")


@script
def stored_configuration(terminal: Terminal) -> None:
    Path("rules.yml").write_text(json.dumps({"groups": [{"name": "all", "rules": [{"record": "up:sum", "expr": "sum(up)"}]}]}))
    Path("scrape.yml").write_text(json.dumps({"scrape_configs": [{"job_name": "none"}]}))

    for noun, listing in (("rules", "files"), ("scrape", "list")):
        for words in (f"set NEW {noun}.yml", listing, "show NEW", "history", "remove NEW"):
            terminal.cluster(f"monitor {noun} {words}")
    for words in ("set 90d", "show", "history", "remove --yes"):
        terminal.cluster(f"monitor retention {words}")


@script
def receivers(terminal: Terminal) -> None:
    terminal.names["URL"] = WEBHOOK
    terminal.cluster("notify add NEW URL")
    terminal.cluster("notify test NEW")
    terminal.cluster("notify remove NEW")


@script
def console_sessions(terminal: Terminal) -> None:
    terminal.cluster(f"console host {CONSOLE_HOST} --certificate-file console.pem --certificate-key console.key")
    terminal.cluster("console link", CONSOLE_HOST)
    terminal.keep("ID", r'"id":"(\w+)', terminal.cluster("console session list --output json"))
    terminal.cluster("console session end ID")
    terminal.cluster("console host --remove")


@script
def keys(terminal: Terminal) -> None:
    terminal.keep("REVISION", r'"revision":"?(\d+)', terminal.cluster("put NEW hello --output json"))
    terminal.cluster("get NEW", "hello")
    terminal.cluster("keyspace watch NEW --from REVISION --events 1", "hello")
    terminal.cluster("keyspace txn --if 'mod(NEW)>0' --then 'put NEW again'")
    terminal.cluster("del NEW")
    terminal.cluster("keyspace compact REVISION")


@script
def leases(terminal: Terminal) -> None:
    terminal.keep("ID", r"([0-9a-f]{8,})", terminal.cluster("keyspace lease grant 60"))
    terminal.cluster("keyspace lease keep-alive ID --once")
    terminal.cluster("keyspace lease show ID")
    terminal.cluster("keyspace lease revoke ID")


@script
def files(terminal: Terminal) -> None:
    terminal.cluster("file set NEW hello")
    terminal.cluster("file get NEW", "hello")
    terminal.cluster("file watch NEW --events 1")
    terminal.cluster("file del NEW")


@script
def coordination(terminal: Terminal) -> None:
    terminal.cluster("lock NEW true")
    terminal.cluster("elect NEW me -- true")


@script
def cells(terminal: Terminal) -> None:
    terminal.cluster("keyspace cell create NEW --prefix NEW/")
    terminal.cluster("keyspace cell change NEW --quota-bytes 100000000")
    terminal.cluster("keyspace cell remove NEW")


@script
def snapshots(terminal: Terminal) -> None:
    terminal.cluster("keyspace snapshot save NEW.db")
    terminal.cluster("keyspace snapshot status NEW.db")
    terminal.cluster("keyspace snapshot restore NEW.db --data-dir NEW")
    terminal.cluster("keyspace journal verify node")
    terminal.cluster("keyspace journal dump node")


@script
def objects(terminal: Terminal) -> None:
    terminal.keep("OBJECT", r"(synod-images/\S+)", terminal.untimed("list synod/s3/object/synod-images/ --limit 1"))
    terminal.cluster("object explain OBJECT", "n1")


@script
def images(terminal: Terminal) -> None:
    terminal.site.push_image(terminal.names["NEW"])
    terminal.cluster("admin image remove box:NEW")


@script
def mapreduce(terminal: Terminal) -> None:
    name = terminal.names["NEW"]
    Path("words").write_text("one\ntwo\n")
    for job, mapper in (("good", "cat"), ("bad", "false")):
        Path(f"{job}.toml").write_text(f'input = "words"\noutput = "{name}-{job}"\nmapper = "{mapper}"\nreducer = "cat"\n')

    terminal.cluster("mapreduce run good.toml")
    terminal.cluster("mapreduce explain slow NEW-good")
    terminal.untimed("mapreduce run bad.toml", statuses=(1,))
    terminal.timed(CLUSTER, "mapreduce replay NEW-bad m-00000", statuses=(1,))
    terminal.cluster("tool hadoop jar hadoop-streaming.jar -input words -output NEW-hadoop -mapper cat -reducer cat")


@script
def users(terminal: Terminal) -> None:
    terminal.cluster("role add NEW")
    terminal.cluster("role grant-permission NEW read greeting")
    terminal.own("role grant-application NEW APP")
    terminal.cluster("role get NEW", "APP")

    terminal.cluster("user add NEW", stdin="the-first-password\n")
    terminal.cluster("user passwd NEW", stdin="the-second-password\n")
    terminal.cluster("user grant-role NEW NEW")
    terminal.cluster("user get NEW", "NEW")
    terminal.cluster("admin certificate NEW")
    terminal.cluster("admin certificate revoke NEW.pem")

    terminal.cluster("user revoke-role NEW NEW")
    terminal.cluster("user delete NEW")
    terminal.own("role revoke-application NEW APP")
    terminal.cluster("role revoke-permission NEW greeting")
    terminal.cluster("role delete NEW")
    terminal.cluster("admin auth enable")


@script
def credentials(terminal: Terminal) -> None:
    laptop = partial(terminal.timed, CLUSTER, env=without_login())
    laptop("login -", stdin=terminal.cluster("credential create NEW"))
    laptop("context")
    terminal.keep("CONTEXT", r"\* +(\S+)", laptop("context list"))
    laptop("context use CONTEXT")
    laptop("context ca")
    laptop("logout")

    terminal.untimed("credential create NEW-other")
    terminal.keep("ID", terminal.expand(r"(\w+) +NEW-other"), terminal.untimed("credential list"))
    terminal.cluster("credential revoke ID")


@script
def membership(terminal: Terminal) -> None:
    terminal.cluster("admin cluster-file NEW.pem")
    terminal.keep("ID", r'"id":"(\w+)', terminal.cluster("admin join-token create --output json"))
    terminal.cluster("admin join-token revoke ID")

    terminal.names["URL"] = f"https://{terminal.site.machine.address}:2480"
    terminal.keep("ID", r"\b([0-9a-f]{12,16})\b", terminal.cluster("admin member add URL --learner"))
    terminal.cluster("admin member update ID URL")
    terminal.cluster("admin member remove ID")


@script
def spare_worker(terminal: Terminal) -> None:
    name, machine = terminal.names["NEW"], terminal.site.spare
    token = json.loads(synod("admin", "join-token", "create", "--output=json"))["token"]
    worker = start("spare", *machine.enter, SYNOD, "worker", "--join", token, f"--name={name}", f"--data-dir={name}", env=terminal.site.machine.without_login)
    STOP_AT_EXIT.insert(0, worker)
    wait_for("the worker", lambda: name in synod("machine", "list", "--state=ready"))

    terminal.cluster("job drain NEW")
    worker.terminate()
    worker.wait()
    terminal.cluster("job forget-node NEW")
    terminal.cluster("job revoke-node NEW")


@script
def backup_settings(terminal: Terminal) -> None:
    terminal.cluster("backup key NEW.key")
    terminal.cluster("backup decline --undo")


@script
def backup(terminal: Terminal) -> None:
    terminal.cluster("backup create --to BUCKET")


@script
def restores(terminal: Terminal) -> None:
    terminal.own("backup dump APP_data NEW --from BUCKET")
    terminal.own("volume restore APP_data --from BUCKET --replace")
    terminal.own("backup recover --application APP --from BUCKET --replace --yes")
    terminal.own("volume prune --all --yes")


@script
def backup_copies(terminal: Terminal) -> None:
    terminal.cluster("backup copy --from BUCKET --to NEW-copy")
    terminal.cluster("backup restore --from BUCKET --data-dir NEW")
    for directory in ("NEW", "NEW-copy"):
        shutil.rmtree(terminal.expand(directory), ignore_errors=True)


BACKUP_UPKEEP = {
    "backup trial APP_data --from BUCKET": ONE,
    "backup check --from BUCKET": CLUSTER,
    "backup verify --from BUCKET --dir .": CLUSTER,
    "backup test-key --from BUCKET": CLUSTER,
    "backup prune --from BUCKET --keep last=1,min-age=0s": CLUSTER,
}


def repeat_line(site: Site, stopwatch: Stopwatch, scope: str, line: str, shows: str = "", statuses: tuple[int, ...] = (0,)) -> None:
    directory = site.observed.name if scope == ONE else "."
    stopwatch.repeat(line, lambda: Terminal(site, stopwatch, site.observed).timed(scope, line, shows, directory=directory, statuses=statuses))


def time_changes(site: Site, stopwatch: Stopwatch) -> None:
    def play(steps: Script) -> None:
        steps(Terminal(site, stopwatch, site.changed))

    for steps in SCRIPTS:
        stopwatch.repeat(steps.__name__, partial(play, steps))
    for line, scope in BACKUP_UPKEEP.items():
        repeat_line(site, stopwatch, scope, line)


def time_reads(site: Site, stopwatch: Stopwatch) -> None:
    for scope, reads in ((ONE, OWN_READS), (CLUSTER, CLUSTER_READS)):
        for line, shows in reads.items():
            repeat_line(site, stopwatch, scope, line, shows)
    for line, shows in FINDINGS.items():
        repeat_line(site, stopwatch, CLUSTER, line, shows, statuses=(0, 1))
