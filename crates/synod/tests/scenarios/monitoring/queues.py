"""Real brokers report the queues that have consumers, and no others."""

## needs: nft /usr/bin/python3 peers/deb/busybox-static peers/deb/runc
## test: the_lag_of_a_redis_stream_is_a_queue redis
## needs: peers/deb/redis-tools
## test: rabbitmq_reports_the_queues_that_have_had_consumers rabbitmq
## needs: /usr/lib/rabbitmq/bin/rabbitmq-server amqp-consume

import shutil
import sys
from pathlib import Path

from scenarios.harness import sampled
from scenarios.harness.base import key_pair, main, packaged, synod, wait_for
from scenarios.harness.boxes import push_box
from scenarios.monitoring.client import wait_until

PATIENCE_S = 120


def expect(items: int, queue: str) -> None:
    """Waits until this is the only queue that is reported."""
    wait_until(f"{items} items", lambda: synod("query", f"synod_task_queue_items == {items}"), lambda text: f'"{queue}"' in text, PATIENCE_S)
    assert "parked" not in synod("query", "synod_task_queue_items")


def redis(registry: str) -> None:
    # The program serves if it has this name.
    server = Path(shutil.copy(packaged("redis-tools", "usr/bin/redis-check-rdb"), "redis-server"))
    push_box(registry, key_pair(), program=server, client=packaged("redis-tools", "usr/bin/redis-cli"), name="redis")
    sampled.deploy({"broker": {"image": "redis:1", "command": ["redis-server", "--save", ""]}})

    commands = [f"XGROUP CREATE {name} packers 0 MKSTREAM\n" + f"XADD {name} * item 1\n" * 150 for name in ("orders", "parked")]
    synod("exec", "shop/broker", "--", "redis-cli", input="".join(commands) + "XREADGROUP GROUP packers a COUNT 30 STREAMS orders >\n")
    expect(120, "orders")


def rabbitmq(registry: str) -> None:
    push_box(registry, key_pair(), name="rabbitmq")
    Path("app/plugins").write_text("[rabbitmq_prometheus].\n")
    settings = {"ENABLED_PLUGINS_FILE": "/app/plugins", "MNESIA_BASE": "/tmp", "LOGS": "-", "LOG_BASE": "/tmp", "NODENAME": "rabbit@localhost"}
    environment = {f"RABBITMQ_{name}": value for name, value in settings.items()} | {"HOME": "/tmp", "PATH": "/usr/bin:/bin", "LANG": "C.UTF-8"}
    sampled.deploy({"broker": sampled.service("/usr/lib/rabbitmq/bin/rabbitmq-server", image="rabbitmq:1", environment=environment)})

    def inside(script: str) -> str:
        return synod("exec", "shop/broker", "--", "sh", "-c", script, input="")

    wait_for("RabbitMQ", lambda: inside("amqp-declare-queue -q parked && amqp-declare-queue -q 订单"), PATIENCE_S)
    inside("seq 150 | amqp-publish -l -r parked; amqp-consume -q 订单 cat >/dev/null 2>&1 & echo $! >/tmp/consumer; sleep 45; kill $(cat /tmp/consumer)")
    inside("seq 120 | amqp-publish -l -r 订单")
    expect(120, "订单")


def test() -> None:
    machine = sampled.start()
    {"redis": redis, "rabbitmq": rabbitmq}[sys.argv[3]](f"{machine.address}:9000")


main(test)
