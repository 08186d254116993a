"""programs.py SYNOD PEERS [CASE...]: plays real programs that depend on the containers' network.

A case is a generator, which yields what a user would see. It must yield the same under Docker, under
Synod on one machine, and under Synod across three.
"""

## needs: iptables mmdebstrap nft zstd peers/compose-env/bin/docker-compose peers/deb/containerd peers/deb/docker.io peers/deb/runc
## test: closed_ports_callers_and_datagrams_appear_as_under_docker wait_for_it require_local statsd
## test: redis_sentinel_fails_over_as_under_docker sentinel
## test: rabbitmq_pair_is_whole_after_an_update_as_under_docker rabbitmq
## test: kafka_is_reached_at_its_advertised_address_as_under_docker kafka
##   needs: peers/kafka/lib
##   level: jvm

import json
import re
import sys
import time
from collections.abc import Callable, Iterator
from functools import cache, partial, wraps
from pathlib import Path

from reference.push import Registry
from scenarios.harness.base import COMPOSE, SCALE, Machine, key_pair, main, run, start_cluster, start_docker, wait_for
from scenarios.harness.boxes import IDLE, Service, box
from scenarios.harness.cases import run_cases
from scenarios.harness.engines import Docker, Engine, Synod
from scenarios.year import images

TOOLS = images.Image("tools:1", "apache2 collectd-core curl iputils-ping redis-server redis-sentinel wait-for-it", "sh", 80)
KAFKA = images.Image("kafka:3", "default-jre-headless kcat", "sh", 9092, peer="kafka/lib")
RABBITMQ = images.BY_NAME["rabbitmq"]
IMAGES = {"rabbitmq": RABBITMQ, "kafka": KAFKA}


def up(app: Engine, image: images.Image, services: dict[str, Service], top: Service | None = None) -> None:
    """Deals the services out to the application's machines. Docker ignores the constraints."""
    placed = {}
    for number, (name, service) in enumerate(services.items()):
        placement = {"constraints": [f"node.hostname == {app.machines[number % len(app.machines)].name}"]}
        placed[name] = service | {"image": image.tag, "pull_policy": "never", "deploy": {"placement": placement}}
    app.up(placed, top=top)


def until(app: Engine, service: str, script: str, seconds: float = 30) -> str:
    """Returns the script's output, once it succeeds and prints something."""
    return wait_for(f"`{script}` in {service}", lambda: app.exec(service, script), seconds)


def sentinel(app: Engine) -> Iterator[object]:
    """The priorities decide who takes over: first `redis2`, and then `redis1` again."""
    servers, sentinels = ["redis1", "redis2", "redis3"], ["sentinel1", "sentinel2", "sentinel3"]
    settings = """
        sentinel resolve-hostnames yes
        sentinel monitor main redis1 6379 2
        sentinel down-after-milliseconds main 2000
        sentinel failover-timeout main 10000
    """
    server = "redis-server --protected-mode no --pidfile /pid --repl-diskless-sync-delay 0 --replica-priority"
    services = {"redis1": box(f"{server} 1 & {IDLE}")}
    services |= {name: box(f"{server} {name[-1]} --replicaof redis1 6379 & {IDLE}", depends_on=["redis1"]) for name in servers[1:]}
    watch = box(f"echo '{settings}' >/conf; exec redis-sentinel /conf", depends_on=servers)
    up(app, TOOLS, services | dict.fromkeys(sentinels, watch) | {"client": box(IDLE)})
    ask = "redis-cli -h sentinel1 -p 26379"
    master = f"$({ask} sentinel get-master-addr-by-name main | head -1)"

    def write(value: str, failed: str = "") -> Iterator[object]:
        yield until(app, "client", f"timeout 2 redis-cli -e -h {master} set key {value}", 60)
        for name in servers:
            if name != failed:
                until(app, name, f"redis-cli get key | grep -x {value}")
                yield name, app.exec(name, "redis-cli role | head -1")

    def members() -> list[str]:
        """Returns each Sentinel's count of replicas and of Sentinels, once it knows them all."""
        return [until(app, name, "redis-cli -p 26379 info | grep -o 'slaves=[2-9],sentinels=[3-9]'") for name in sentinels]

    yield from write("first")
    for failed in servers[:2]:
        yield members()
        app.exec(failed, "kill -STOP $(cat /pid)")
        yield from write(f"without-{failed}", failed)
        app.exec(failed, "kill -CONT $(cat /pid)")
        until(app, failed, "redis-cli info replication | grep master_link_status:up", 60)
        # A Sentinel asks the master for its replicas every ten seconds.
        time.sleep(11)
    yield members()
    yield from write("last")


def rabbitmq(app: Engine) -> Iterator[object]:
    queue = Path(images.__file__).with_name("projects") / "queue"
    project = json.loads(run(COMPOSE, "config", "--format=json", "--no-normalize", cwd=queue))
    pair = {name: project["services"][name] for name in ("rabbit1", "rabbit2")}
    top = {"configs": project["configs"], "volumes": dict.fromkeys(pair)}
    for release in "12":
        for service in pair.values():
            service["environment"]["RELEASE"] = release
            service["healthcheck"]["interval"] = "8s"
        up(app, RABBITMQ, pair, top)
        for name in pair:
            until(app, name, "bash -c ': </dev/tcp/127.0.0.1/5672' && echo open", 120)
        for name in pair:
            # The variable causes a warning amid the output.
            status = json.loads(app.exec(name, "unset RABBITMQ_ERLANG_COOKIE; rabbitmqctl cluster_status --formatter=json"))
            yield app.exec(name, "echo $RELEASE"), sorted(status["running_nodes"]), status["partitions"]


def wait_for_it(app: Engine) -> Iterator[object]:
    db = box(f"sleep {10 * SCALE}; exec redis-server --protected-mode no")
    web = box(f"wait-for-it -t 0 db:6379 2>/waited; redis-cli -h db set schema 1 >/migrated 2>&1; {IDLE}", depends_on=["db"])
    up(app, TOOLS, {"db": db, "web": web})
    yield until(app, "web", "cat /migrated")
    yield re.sub(r"after [1-9]\d*", "after some", app.exec("web", "tail -1 /waited"))
    yield until(app, "db", "redis-cli get schema")


def require_local(app: Engine) -> Iterator[object]:
    """Debian's Apache guards the page with `Require local`."""
    up(app, TOOLS, {"web": box(f"apache2ctl start; {IDLE}"), "client": box(IDLE)})
    for caller in ("client", "web"):
        path = f"/server-status?{caller}"
        status = until(app, caller, f"curl -sm 5 -o /dev/null -w '%{{http_code}}' web{path}")
        logged = until(app, "web", f"grep -F {path} /var/log/apache2/access.log").split()[0]
        yield caller, status, logged in app.exec(caller, "hostname -i").split()


def statsd(app: Engine) -> Iterator[object]:
    settings = """
        Hostname stats
        Interval 1
        LoadPlugin statsd
        LoadPlugin csv
        <Plugin statsd>
            Host "0.0.0.0"
        </Plugin>
        <Plugin csv>
            DataDir "/csv"
        </Plugin>
    """
    up(app, TOOLS, {"stats": box(f"echo '{settings}' >/conf; exec collectd -f -C /conf"), "web": box(IDLE)})
    # The datagram is sent only once, so the port must be open: 1FBD is 8125.
    until(app, "stats", "grep :1FBD /proc/net/udp")
    yield app.exec("web", "ping -c 1 -W 5 stats 2>&1 | grep -o '[0-9]* received' || true")
    app.exec("web", "bash -c 'echo \"orders:42|g\" >/dev/udp/stats/8125'")
    yield until(app, "stats", "tail -1 /csv/stats/statsd/gauge-orders-* | grep -o ',[0-9.]*$'", 10)


def kafka(app: Engine) -> Iterator[object]:
    """One listener advertises the default, which is the host's name, and the other its address."""
    settings = """
        process.roles=broker,controller
        node.id=1
        controller.quorum.voters=1@localhost:9093
        controller.listener.names=CONTROLLER
        listeners=PLAINTEXT://:9092,CONTROLLER://localhost:9093,ADDRESS://:9094
        advertised.listeners=PLAINTEXT://:9092,ADDRESS://$(hostname -i):9094
        listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,ADDRESS:PLAINTEXT
        log.cleaner.enable=false
    """
    java = "java -Xmx256m -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp '/opt/*'"
    prepare = f'echo "{settings}" >/conf; {java} kafka.tools.StorageTool format -c /conf -t {"A" * 21}Q'
    up(app, KAFKA, {"broker": box(f"{prepare}; exec {java} kafka.Kafka /conf"), "client": box(IDLE)})
    for port, own in [(9092, "hostname"), (9094, "hostname -i")]:
        kcat = f"timeout 20 kcat -b broker:{port}"
        [broker] = json.loads(until(app, "client", f"{kcat} -L -J", 90))["brokers"]
        yield broker["name"].replace(app.exec("broker", own).strip(), f"$({own})")
        yield app.exec("client", f"echo order | {kcat} -P -t t{port} && {kcat} -C -t t{port} -e")


@cache
def provide(image: images.Image, machine: Machine) -> None:
    images.load(image)
    images.push(image, Registry(f"{machine.address}:9000", *key_pair()))


def compare(case: Callable[[Engine], Iterator[object]], docker: Machine, machines: list[Machine]) -> None:
    provide(IMAGES.get(case.__name__, TOOLS), machines[0])
    name = case.__name__.replace("_", "-")
    seen: list[list[object]] = []
    for engine, where, used in [(Docker, "docker", [docker]), (Synod, "one", machines[:1]), (Synod, "three", machines)]:
        app, begun = engine(f"{name}-{where}", used, used[0]), time.monotonic()
        seen.append([])
        try:
            for value in case(app):
                seen[-1].append(value)
        except AssertionError as error:
            # An error equals no other, so the comparison fails.
            seen[-1].append(error)
        print(f"{app.name}, {time.monotonic() - begun:.0f} s: {seen[-1]}")
        app.down()
    assert seen[0] == seen[1] == seen[2], "Synod differs from Docker"


def test() -> None:
    machines = start_cluster(3, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True, has_ids=True)
    # Docker's firewall rules would apply to the machines' bridge, so it has a machine of its own.
    docker = Machine(4, is_apart=True)
    # The `vfs` driver copies an image twice for each container.
    run("mount", "--mkdir", "-t", "tmpfs", "tmpfs", "docker")
    start_docker("--storage-driver=overlay2", enter=docker.enter)
    run_cases(*(wraps(case)(partial(compare, case, docker, machines)) for case in CASES))


CASES = (wait_for_it, require_local, statsd, sentinel, kafka, rabbitmq)
for chosen in sys.argv[3:] or [case.__name__ for case in CASES]:
    images.build(IMAGES.get(chosen, TOOLS))
main(test)
