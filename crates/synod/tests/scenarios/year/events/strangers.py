"""What strangers do to every public site. None of it is a fault."""

import base64
import itertools
import time
from collections.abc import Iterator
from urllib.parse import urlencode

from scenarios.year.applications import USER, Application
from scenarios.year.events.registry import event, no_target
from scenarios.year.world import World

SECONDS = 120
#: WordPress crashes if `wp-settings.php` is requested.
SCANNED = (
    "/.env /.git/config /admin /backup.zip /config.php /phpmyadmin/ /wp-settings.php /wp-content/uploads/ /server-status /actuator/health "
    "/vendor/phpunit/eval-stdin.php /.aws/credentials /api/v1/admin/users /shell.php /owa/auth /wp-config.php.bak /db.sql /console"
).split()


def ask(application: Application, machine: int, path: str, body: bytes | None = None, **headers: str) -> None:
    application.cluster.request(machine, path, body, {"Host": application.headers["Host"], **headers}, 30)


def guess_password(application: Application, number: int) -> None:
    guess = f"guess{number}"
    form = urlencode({"log": USER, "pwd": guess, "user_name": USER, "password": guess}).encode()
    for page in ("/wp-login.php", "/user/login"):
        ask(application, number, page, form, **{"Content-Type": "application/x-www-form-urlencoded"})
    ask(application, number, "/api/v1/user", Authorization=f"Basic {base64.b64encode(f'{USER}:{guess}'.encode()).decode()}")


def rounds(pause: float) -> Iterator[int]:
    deadline = time.monotonic() + SECONDS
    for number in itertools.takewhile(lambda _: time.monotonic() < deadline, itertools.count()):
        yield number
        time.sleep(pause)


@event(no_target, SECONDS + 10, is_fault=False)
def scanners(world: World, _: str) -> None:
    """One asks for a missing file every 5 s, and another tries its whole list every 50 s."""
    for number, application in ((number, one) for number in rounds(5) for one in world.applications.values()):
        for path in [f"/missing{number}.png", *(SCANNED if number % 10 == 0 else [])]:
            ask(application, number, path)


@event(no_target, SECONDS + 10, is_fault=False)
def wrong_passwords(world: World, _: str) -> None:
    for number in rounds(3):
        for application in world.applications.values():
            guess_password(application, number)
