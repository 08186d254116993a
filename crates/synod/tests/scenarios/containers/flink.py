"""flink.py SYNOD PEERS: Flink's job manager fails over, with Synod as its ZooKeeper and its S3.

The leading job manager's machine is lost, and with it one of Synod's nodes. The job must go on from its last checkpoint.
"""

## needs: curl javac mmdebstrap nft zstd peers/deb/runc peers/flink/lib
## test: flink_fails_over_with_synod_as_its_zookeeper_and_its_s3
##   level: jvm

import http.client
import json
from pathlib import Path
from typing import Any

from reference.push import Registry
from scenarios.harness.base import PEERS, key_pair, main, run, start_cluster, synod, wait_for
from scenarios.harness.sockets import namespace_of, socket_in
from scenarios.year import images

IMAGE = images.Image("flink:2", "default-jre-headless", "taskmanager", 8081, peer="flink")
MANAGERS = ("jobmanager1", "jobmanager2")
#: Flink's scripts would derive the task manager's resources from the size of the process.
SETTINGS = """
high-availability.type: zookeeper
high-availability.zookeeper.quorum: {zookeeper}
high-availability.zookeeper.client.session-timeout: 20 s
high-availability.cluster-id: /counter
high-availability.storageDir: s3://flink/recovery
execution.checkpointing.dir: s3://flink/checkpoints
execution.checkpointing.interval: 3 s
execution.checkpointing.tolerable-failed-checkpoints: 100
s3.path.style.access: true
s3.access-key: {keys[0]}
s3.secret-key: {keys[1]}
jobmanager.rpc.address: {name}
rest.address: {name}
rest.bind-address: 0.0.0.0
pekko.ask.timeout: 60 s
taskmanager.cpu.cores: 1
taskmanager.memory.framework.heap.size: 128m
taskmanager.memory.framework.off-heap.size: 128m
taskmanager.memory.task.heap.size: 128m
taskmanager.memory.task.off-heap.size: 0m
taskmanager.memory.managed.size: 0m
taskmanager.memory.network.min: 16m
taskmanager.memory.network.max: 16m
taskmanager.memory.jvm-overhead.min: 192m
taskmanager.memory.jvm-overhead.max: 192m
taskmanager.memory.jvm-metaspace.size: 256m
"""


def rest(namespace: str, path: str) -> Any:
    """Asks the job manager in a container."""
    connection = http.client.HTTPConnection("localhost")
    connection.sock = socket_in(namespace)
    connection.sock.connect(("127.0.0.1", 8081))
    connection.request("GET", path)
    response = connection.getresponse()
    body = response.read()
    assert response.status == 200, body
    return json.loads(body)


def checkpoints(namespace: str) -> dict[str, Any]:
    """Returns the job's `completed` and `restored` checkpoints, once it runs and has completed one."""
    jobs = rest(namespace, "/jobs")["jobs"]
    assert [job["status"] for job in jobs] == ["RUNNING"], jobs
    latest = rest(namespace, f"/jobs/{jobs[0]['id']}/checkpoints")["latest"]
    assert latest["completed"], latest
    return dict(latest, job=jobs[0]["id"])


def leads(name: str) -> bool:
    return "was granted leadership" in synod("logs", name)


def test() -> None:
    machines = start_cluster(3, "--jobs", "--job-offer=cores=4,memory=8GiB", "--listen-zookeeper-urls=http://0.0.0.0:2181", is_apart=True, has_ids=True)
    store, keys = f"{machines[0].address}:9000", key_pair()
    images.push(IMAGE, Registry(store, *keys))
    run("curl", "--fail", "-X", "PUT", "--aws-sigv4", "aws:amz:us-east-1:s3", "--user", ":".join(keys), "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", f"http://{store}/flink")
    run("javac", "-proc:none", "--release", "17", "-cp", f"{PEERS}/flink/lib/*", "-d", "job", Path(__file__).with_name("Counter.java"))

    def service(name: str, command: str) -> dict[str, object]:
        settings = SETTINGS.format(zookeeper=",".join(f"{one.address}:2181" for one in machines), keys=keys, name=name)
        environment = {"FLINK_PROPERTIES": settings, "AWS_REGION": "us-east-1", "AWS_EC2_METADATA_DISABLED": "true"}
        common = {"image": IMAGE.tag, "pull_policy": "never", "restart": "always", "volumes": ["./job:/job:ro"], "x-synod": {"s3": True}}
        return {**common, "command": command, "environment": environment}

    services = {name: service(name, "standalone-job --job-classname Counter") for name in MANAGERS}
    services["taskmanager"] = service(MANAGERS[0], "taskmanager") | {"depends_on": list(MANAGERS)}
    Path("compose.yaml").write_text(json.dumps({"name": "stream", "services": services}))
    print(synod("deploy"))

    nodes = {row["service"]: row["node"] for row in map(json.loads, synod("ps", "--output=json").splitlines())}
    assert nodes[MANAGERS[0]] != nodes[MANAGERS[1]], nodes
    leader = wait_for("a leader", lambda: next(filter(leads, MANAGERS), None), 120)
    (standby,) = set(MANAGERS) - {leader}
    survivor = namespace_of(f"stream-{standby}")
    before = wait_for("a checkpoint", lambda: checkpoints(survivor), 180)
    assert before["completed"]["external_path"].startswith("s3://flink/checkpoints/") and not before["restored"], before

    next(one for one in machines if one.name == nodes[leader]).lose()

    def has_resumed() -> dict[str, Any] | None:
        now = checkpoints(survivor)
        return now if now["restored"] and now["completed"]["id"] > now["restored"]["id"] else None

    after = wait_for("a checkpoint of the next leader", has_resumed, 240)
    print(f"{leader} had checkpoint {before['completed']['id']}; {standby} has restored {after['restored']['id']}, and completed {after['completed']['id']}")
    assert leads(standby) and after["job"] == before["job"] and after["restored"]["id"] >= before["completed"]["id"]


images.build(IMAGE)
main(test)
