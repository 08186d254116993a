"""scenarios.data.backup_key SYNOD PEERS: a node that cannot read the key of backups admits no member without it."""

## needs: openssl
## test: node_that_cannot_read_the_backup_key_admits_no_member

import base64
import http.client
import json
import os
import ssl
from pathlib import Path

from scenarios.harness.base import main, run, synod
from scenarios.harness.users import AS_ROOT, SECURE_ADDRESS, start_secure


def test() -> None:
    """Sends the request of `synod join`, because that command needs a machine with systemd."""
    start_secure()
    os.environ.update(AS_ROOT)
    Path("backup.env").write_text("SYNOD_BACKUP_TO=backups\n")
    Path("backup.key").write_bytes(b"\xff")
    _, token_id, data = synod("join-token", "create", "--machines").strip().split(".")
    secret = base64.urlsafe_b64encode(base64.urlsafe_b64decode(f"{data}==")[4:36]).decode().rstrip("=")
    run("sh", "-c", "openssl ecparam -genkey -name prime256v1 | openssl ec -pubout -outform DER -out public.der")
    key = base64.b64encode(Path("public.der").read_bytes()[-65:]).decode()
    worker = {"id": token_id, "secret": secret, "name": "b", "public_key": key}
    request = {"worker": worker, "balancer_key": key, "proof": "b", "is_founder": False, "dry_run": False}

    def join() -> tuple[int, str]:
        context = ssl.create_default_context(cafile="cluster.pem")
        connection = http.client.HTTPSConnection(SECURE_ADDRESS, 2379, source_address=("127.0.0.3", 0), context=context)
        connection.request("POST", "/synod/join/machine", json.dumps(request), {"Content-Type": "application/json"})
        response = connection.getresponse()
        return response.status, response.read().decode()

    status, body = join()
    assert status != 200 or "backup_files" in body, "a member was admitted without the settings for backups"
    assert status == 503 and "backup.key" in body, (status, body)
    Path("backup.key").write_text("repaired")
    assert json.loads(join()[1])["credentials"]["node"]["backup_files"][1] == "repaired"


if __name__ == "__main__":
    main(test)
