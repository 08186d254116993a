"""The applications in `projects`, and how their users install, write and read them."""

import base64
import itertools
import json
import math
import shutil
import sys
import xmlrpc.client
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

from scenarios.harness.base import start, wait_for
from scenarios.harness.booted import GATEWAY
from scenarios.harness.judge import REFERENCE, build_images
from scenarios.year import images
from scenarios.year.cluster import Cluster
from scenarios.year.ledger import Ledger, Store

PROJECTS = Path(__file__).with_name("projects")
USER, PASSWORD = "ann", "not-a-secret"
#: Linux writes a dirty page back after 30 s, and ext4 commits its journal every 5 s.
WRITEBACK_SECONDS = 45
#: The release of each part of an application.
Versions = dict[str, int]


class Application(ABC):
    name: str
    image_names: tuple[str, ...] = ()
    #: Whether a seed may begin with it.
    is_random = True
    first_page = "/"
    #: A text on its first page.
    title: str
    #: The services that each release changes. A bad release breaks the first.
    released: tuple[str, ...]
    #: The service that runs before those.
    migration: str | None = None
    store: Store
    #: The volume that has all of `store`, unless that is replicated.
    volume: str | None = None

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.ledger = cluster, Ledger()
        self.directory = cluster.laptop.root / "root" / self.name
        self.headers = {"Host": f"{self.name}.example"}
        self.visits = 0
        self.releases = itertools.count(1)
        #: The states that the operator's commands and their exit codes allow.
        self.expected: list[Versions] = []

    @classmethod
    def build(cls) -> None:
        for name in cls.image_names:
            images.build(images.BY_NAME[name])

    def prepare(self) -> None:
        """Puts the project on the laptop, and its images into the registry."""
        shutil.copytree(PROJECTS / self.name, self.directory)
        shutil.copy(PROJECTS / "front.py", self.directory.parent)
        for name in self.image_names:
            images.push(images.BY_NAME[name], self.cluster.registry())

    def install(self) -> None:
        """Does what the application's manual asks for after the first start."""

    @abstractmethod
    def write(self, number: int) -> tuple[str, Store]:
        """Stores something new. Returns its key once the application has acknowledged it."""

    @abstractmethod
    def read(self) -> set[str]:
        """Returns the keys of all that is stored and intact."""

    def versions(self) -> Versions:
        """Asks the containers themselves."""
        return {service: int(self.exec(service, "sh -c 'echo $RELEASE'")) for service in self.released}

    def exec(self, service: str, command: str) -> str:
        return self.cluster.laptop.run(f"synod exec -T {self.name}/{service} {command}")

    def fetch(self, path: str, body: str | None = None, kind: str = "text/plain", seconds: float = 15) -> str:
        headers = self.headers | {"Content-Type": kind}
        status, data = self.cluster.request(self.visits, path, None if body is None else body.encode(), headers, seconds)
        assert status in (200, 201), f"{path}: {status} {data[:160]!r}"
        return data.decode()


class Blog(Application):
    """WordPress with MariaDB. Its author publishes posts and uploads files."""

    name, title, image_names = "blog", "A year of posts", ("wordpress", "mariadb")
    released, store, volume = ("wordpress",), Store(("db",)), "blog_db"
    uploads = Store(("wordpress",), WRITEBACK_SECONDS)

    def install(self) -> None:
        wait_for("the installer", lambda: self.fetch("/wp-admin/install.php"), 120)
        form = {"weblog_title": self.title, "user_name": USER, "admin_email": "ann@blog.example", "blog_public": "0"}
        form |= {"admin_password": PASSWORD, "admin_password2": PASSWORD}
        page = self.fetch("/wp-admin/install.php?step=2", urlencode(form), "application/x-www-form-urlencoded", 120)
        assert "Success!" in page, page

    def call(self, method: str, *arguments: Any) -> Any:
        request = xmlrpc.client.dumps((1, USER, PASSWORD, *arguments), method)
        return xmlrpc.client.loads(self.fetch("/xmlrpc.php", request, "text/xml"))[0][0]

    def write(self, number: int) -> tuple[str, Store]:
        if number % 10 == 1:
            name = f"file{number}.txt"
            stored = self.call("wp.uploadFile", {"name": name, "type": "text/plain", "bits": name.encode()})
            assert stored["url"], f"the upload has no URL: {stored}"
            path = urlsplit(stored["url"]).path
            # WordPress ignores a failed write, so on a full disk it acknowledges an empty file.
            assert self.has_file(path), f"{path} was not stored"
            return path, self.uploads
        self.call("wp.newPost", {"post_title": f"post {number}", "post_content": "Hello.", "post_status": "publish"})
        return f"post {number}", self.store

    def has_file(self, path: str) -> bool:
        status, data = self.cluster.request(self.visits, path, None, self.headers, 15)
        assert status < 500, f"{path}: {status}"
        return data == Path(path).name.encode()

    def read(self) -> set[str]:
        posts = {post["post_title"] for post in self.call("wp.getPosts", {"number": 100_000}, ["post_title"])}
        return posts | {entry.key for entry in self.ledger.entries if entry.store == self.uploads and self.has_file(entry.key)}


class Forge(Application):
    """Gitea with SQLite. Its user opens issues and commits files."""

    name, title, image_names = "forge", "Gitea", ("gitea",)
    # SQLite does not sync the removal of its journal, nor Git the renaming of a reference.
    released, store, volume = ("server",), Store(("server",), 10), "forge_gitea"
    repository = f"repos/{USER}/notes"

    def install(self) -> None:
        wait_for("Gitea", lambda: self.fetch("/"), 120)
        users = "docker-entrypoint.sh gitea admin user"
        self.exec("server", f"{users} create --admin --username {USER} --password {PASSWORD} --email ann@forge.example")
        token = self.exec("server", f"{users} generate-access-token --username {USER} --scopes all --raw").split()[-1]
        self.headers["Authorization"] = f"token {token}"
        self.call("user/repos", name="notes", auto_init=True)

    def call(self, path: str, **fields: object) -> Any:
        return json.loads(self.fetch(f"/api/v1/{path}", json.dumps(fields) if fields else None, "application/json", 30))

    def write(self, number: int) -> tuple[str, Store]:
        key = f"note{number}"
        if number % 10 == 1:
            self.call(f"{self.repository}/contents/{key}", content=base64.b64encode(key.encode()).decode())
        else:
            self.call(f"{self.repository}/issues", title=key)
        return key, self.store

    def read(self) -> set[str]:
        pages = (self.call(f"{self.repository}/issues?limit=50&page={page}") for page in itertools.count(1))
        issues = {issue["title"] for page in itertools.takewhile(bool, pages) for issue in page}
        files = self.call(f"{self.repository}/git/trees/main")["tree"]
        return issues | {file["path"] for file in files if file["size"] == len(file["path"])}


class Hub(Application):
    """JupyterHub with SQLite, in two versions with different schemas. Its teacher creates groups."""

    name = "hub"
    is_random = False
    title = "JupyterHub"
    first_page = "/hub/login"
    image_names = ("jupyterhub3", "jupyterhub4")
    released = ("server",)
    store = Store(("server",), 10)
    volume = "hub_data"

    def install(self) -> None:
        wait_for("JupyterHub", lambda: self.fetch(self.first_page), 120)

    def write(self, number: int) -> tuple[str, Store]:
        self.fetch(f"/hub/api/groups/class{number}", "{}", "application/json")
        return f"class{number}", self.store

    def read(self) -> set[str]:
        return {group["name"] for group in json.loads(self.fetch("/hub/api/groups"))}

    def prepare(self) -> None:
        super().prepare()
        self.headers["Authorization"] = f"token {PASSWORD}"


class Notes(Application):
    """A pair of servers behind `projects/front.py`."""

    title, released = "Notes", ("web",)

    def write(self, number: int) -> tuple[str, Store]:
        self.fetch("/notes", f"note{number}")
        return f"note{number}", self.store

    def read(self) -> set[str]:
        return set(self.fetch("/notes", seconds=60).split())


class Queue(Notes):
    name, image_names, store = "queue", ("rabbitmq", "clients"), Store(("rabbit1", "rabbit2"))

    def install(self) -> None:
        # A quorum queue gets its replicas when it is declared.
        wait_for("the pair", lambda: self.exec("rabbit2", "rabbitmqctl await_online_nodes 2"), 180)


class Cache(Notes):
    # Redis saves when it is stopped. A master that returns from a crash overwrites its replica.
    name, image_names, store = "cache", ("redis", "clients"), Store(("redis1", "redis2"), math.inf)


class Shop(Application):
    """The reference application. Its customer places orders."""

    name, title, migration = "shop", "<h1>Shop</h1>", "migrate"
    released, store, volume = ("web", "worker"), Store(("db",)), "shop_db"

    @classmethod
    def build(cls) -> None:
        build_images()

    def prepare(self) -> None:
        super().prepare()
        for name in ("compose.yaml", "nginx.conf"):
            shutil.copy(REFERENCE / name, self.directory)
        (self.directory / ".env").write_text(f"PROVIDER_URL=http://{self.cluster.outside}:7002\n")
        start("provider", sys.executable, REFERENCE / "provider.py", GATEWAY, "7002")
        for archive in build_images():
            self.cluster.registry().push(archive)

    def write(self, number: int) -> tuple[str, Store]:
        return self.fetch("/orders", ""), self.store

    def read(self) -> set[str]:
        return set(self.exec("db", "psql -U postgres -Atc 'SELECT id FROM orders_order'").split())

    def versions(self) -> Versions:
        return {"migrate": int(self.exec("db", "psql -U postgres -Atc 'TABLE schema_version'"))} | super().versions()


KINDS: tuple[type[Application], ...] = (Blog, Forge, Hub, Queue, Cache, Shop)
APPLICATIONS = {kind.name: kind for kind in KINDS}
