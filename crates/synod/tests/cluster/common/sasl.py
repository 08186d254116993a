"""Checks that only the SASL user `kafka` can change what a broker has written. Usage: sasl.py HOSTS"""

import sys
from typing import Optional

from kazoo.client import KazooClient
from kazoo.exceptions import AuthFailedError, ConnectionClosedError, NoAuthError
from kazoo.handlers.threading import KazooTimeoutError

PATH = "/kafka/brokers/topics"


def can_write(user: Optional[str], password: str = "") -> bool:
    options = {"mechanism": "DIGEST-MD5", "username": user, "password": password}
    client = KazooClient(sys.argv[1], sasl_options=options if user else None)
    try:
        client.start(timeout=30)
        ids = {
            f"{entry.id.scheme}:{entry.id.id}": entry.perms for entry in client.get_acls(PATH)[0]
        }
        assert ids == {"sasl:kafka": 31, "world:anyone": 1}, ids
        client.set(PATH, b"")
        return True
    except (AuthFailedError, ConnectionClosedError, KazooTimeoutError, NoAuthError):
        return False
    finally:
        client.stop()


found = [can_write(None), can_write("ann", "other"), can_write("kafka", "wrong")]
assert found + [can_write("kafka", "secret")] == [False, False, False, True], found
