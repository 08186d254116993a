"""examples.py SYNOD PEERS CASE: a project in `examples/` serves and keeps its data, under Docker and under Synod.

The case `failover` runs the shop's `failover.yaml`, and loses the machine of its primary.
"""

## needs: iptables mmdebstrap nft zstd peers/compose-env/bin/docker-compose peers/deb/containerd peers/deb/docker-registry peers/deb/docker.io peers/deb/runc
## test: example_counter_keeps_its_data_as_under_docker counter
## test: example_wordpress_keeps_its_data_as_under_docker wordpress
## test: example_shop_keeps_its_data_as_under_docker shop
## test: example_shop_survives_the_machine_of_its_primary failover

import json
import sys
from collections.abc import Callable, Iterator
from urllib.parse import urlencode
from urllib.request import urlopen

from reference.push import Registry
from scenarios.harness import hub
from scenarios.harness.base import COMPOSE, ROOT, SCALE, get, key_pair, main, run, start_cluster, start_docker, synod, wait_for
from scenarios.harness.judge import build_images
from scenarios.harness.local import local_cluster
from scenarios.year import images

CASE = sys.argv[3]
EXAMPLE = "shop" if CASE == "failover" else CASE
DIRECTORY = ROOT / "examples" / EXAMPLE

#: Runs `docker compose` or `synod` in the example's directory.
Engine = Callable[..., str]
#: Uses an example, and yields where all of its containers are to be replaced.
Visit = Callable[[Engine], Iterator[None]]


def with_docker(*args: str) -> str:
    return run(COMPOSE, *args, cwd=DIRECTORY, input="")


def with_synod(*args: str) -> str:
    return synod(*args, cwd=DIRECTORY, input="")


def post(url: str, **form: str) -> str:
    with urlopen(f"http://{url}", urlencode(form).encode(), timeout=120 * SCALE) as response:
        return str(response.read().decode())


def counter(_: Engine) -> Iterator[None]:
    def visit() -> str:
        return wait_for("the page", lambda: get("127.0.0.1:8000", "/"))

    assert "number 1." in visit()
    assert "number 2." in visit()
    yield
    assert "number 3." in visit()


def wordpress(engine: Engine) -> Iterator[None]:
    address = "127.0.0.1:8080"
    # The step before it would look up wordpress.org for a list of languages, and wait for the resolver.
    wait_for("the installer", lambda: get(address, "/wp-admin/install.php?step=1"), 120)
    form = {"weblog_title": "Kept posts", "user_name": "ann", "admin_email": "ann@blog.example", "blog_public": "0"}
    page = post(f"{address}/wp-admin/install.php?step=2", admin_password="secret", admin_password2="secret", **form)
    assert "Success!" in page, page
    engine("exec", "-T", "wordpress", "sh", "-c", "echo kept >wp-content/upload.txt")
    yield
    assert "Kept posts" in wait_for("the blog", lambda: get(address, "/"), 60)
    assert get(address, "/wp-content/upload.txt") == "kept\n"


def order(address: str, total: int) -> None:
    """Places an order, and waits until the shop has `total` orders, all shipped."""
    wait_for("the shop", lambda: get(address, "/"), 120)
    post(address)
    wait_for("the worker", lambda: [row["shipped"] for row in json.loads(get(address, "/"))] == [True] * total)


def shop(engine: Engine) -> Iterator[None]:
    def on_standby() -> str:
        query = "SELECT pg_is_in_recovery(), count(*) FROM orders WHERE shipped"
        return engine("exec", "-T", "standby", "psql", "-U", "postgres", "-Atc", query).strip()

    order("127.0.0.1:8001", 1)
    wait_for("the standby", lambda: on_standby() == "t|1")
    yield
    order("127.0.0.1:8001", 2)
    wait_for("the standby", lambda: on_standby() == "t|2")


def compare(visit: Visit) -> None:
    with_docker("up", "--wait")
    for _ in visit(with_docker):
        with_docker("down")
        with_docker("up", "--wait")
    with_docker("down", "--volumes")
    print("under Docker: passed")

    with local_cluster():
        print(with_synod("deploy"))
        for _ in visit(with_synod):
            with_synod("deploy", "--down")
            with_synod("deploy")
    print("under Synod: passed")


def failover() -> None:
    machines = start_cluster(3, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True, has_ids=True)
    by_name = {machine.name: machine for machine in machines}

    def instances(service: str) -> list[dict[str, str]]:
        rows = map(json.loads, with_synod("ps", "--output=json").splitlines())
        return [row for row in rows if row["service"] == service and row["node"] in by_name]

    def web() -> str:
        return f"{by_name[wait_for('the web service', lambda: instances('web'), 120)[0]['node']].address}:8001"

    # Patroni's image cannot be built without the internet.
    Registry(f"{machines[0].address}:9000", *key_pair()).push(*PATRONI)
    with_synod("deploy", "failover.yaml", "--no-build", "--service=db")
    with_synod("deploy", "failover.yaml", "--no-deps", "--service=web", "--service=worker")
    order(web(), 1)

    [primary] = [row["node"] for row in instances("db") if row.get("primary")]
    by_name.pop(primary).lose()
    order(web(), 2)


def test() -> None:
    run("mount", "--mkdir", "-t", "tmpfs", "tmpfs", "docker")
    # Docker's rules would drop the traffic between the machines, and a build needs none.
    start_docker("--storage-driver=overlay2", f"--iptables={CASE != 'failover'}")
    for image in hub.IMAGES[EXAMPLE]:
        images.load(image)

    if CASE == "failover":
        return failover()

    hub.serve(EXAMPLE)
    visits: dict[str, Visit] = {"counter": counter, "wordpress": wordpress, "shop": shop}
    compare(visits[CASE])


hub.build(EXAMPLE)
PATRONI = build_images("patroni") if CASE == "failover" else []
main(test)
