"""Credentials, contexts and the console's relay, with a cluster that was set up by hand."""

## test: credentials_serve_people_ci_and_the_console_until_they_are_revoked

import http.client
import json
import os
import subprocess
from pathlib import Path
from urllib.parse import urlsplit

from scenarios.harness.base import SYNOD, main, start, synod, wait_for

ENDPOINT = "127.0.0.2:2379"
AS_ROOT = ["--cluster-file=cluster.pem", f"--endpoints={ENDPOINT}"]


def start_node(name: str, url: str, *options: str) -> subprocess.Popen[bytes]:
    urls = [f"--listen-client-urls={url}:2379", f"--listen-peer-urls={url}:2380", "--listen-http-urls="]
    return start(name, SYNOD, "server", f"--name={name}", *urls, *options)


def fails(reason: str, *args: str, stdin: str = "", **variables: str) -> None:
    done = subprocess.run(
        [SYNOD, *args], env=os.environ | variables, input=stdin, capture_output=True, text=True, check=False
    )
    assert done.returncode != 0 and reason in done.stderr and "synodc1." not in done.stderr, (args, done)


def contexts() -> dict[str, bool]:
    listed = map(json.loads, synod("context", "--output=json").splitlines())
    return {one["name"]: one["current"] for one in listed}


def check_ci() -> None:
    for command in ("role add app", "role grant-permission app readwrite app/ --prefix"):
        synod(*command.split())
    synod("user", "add", "ann", "--no-password")
    synod("user", "grant-role", "ann", "app")
    fails("there is no user", "credential", "create", "ci", "--for=bob")
    ci, other = (json.loads(synod("credential", "create", "ci", "--for=ann", "-ojson")) for _ in "12")
    secret = ci["credential"]
    assert secret not in synod("credential", "list", "-ojson") and ci["id"] in synod("credential", "list")
    synod("put", "app/x", "1", env={"SYNOD_CREDENTIAL": secret})
    fails("permission denied", "put", "other", "1", SYNOD_CREDENTIAL=secret)
    fails("requires the root role", "credential", "create", "more", "--for=root", SYNOD_CREDENTIAL=secret)
    fails("invalid or incomplete", "get", "app/x", SYNOD_CREDENTIAL=secret[:-9])
    synod("put", "other", "1", *AS_ROOT, env=os.environ | {"SYNOD_CREDENTIAL": secret})
    fails("other users can see arguments", "login", secret)
    fails("belongs to another cluster or user", "login", "-", "--context=prod", stdin=secret)

    synod("credential", "revoke", ci["id"])
    fails("is revoked", "get", "app/x", SYNOD_CREDENTIAL=secret)
    fails("is revoked", "login", "-", stdin=secret)
    synod("login", "-", "--context=team", input=other["credential"])
    assert contexts() == {"prod": False, "team": True}
    fails("permission denied", "put", "other", "1")
    synod("put", "other", "1", env=os.environ | {"SYNOD_CONTEXT": "prod"})

    # A user can revoke only the user's own credentials.
    stored = json.loads(Path("config/synod/contexts/team.json").read_text())
    root_id = json.loads(Path("config/synod/contexts/prod.json").read_text())["id"]
    Path("config/synod/contexts/mixed.json").write_text(json.dumps(stored | {"id": root_id}))
    fails("not found", "logout", "mixed")
    synod("logout", "mixed", "--forget")
    synod("logout")
    fails("is revoked", "get", "app/x", SYNOD_CREDENTIAL=other["credential"])
    assert contexts() == {"prod": False}
    fails("there is no context", "context", "use", "team")
    fails("no context is current", "context", "ca")
    synod("context", "use", "prod")

    authority = synod("context", "ca")
    assert authority.startswith("-----BEGIN CERTIFICATE-----") and "PRIVATE" not in authority, authority


def check_operation_outlives_logout() -> None:
    def submit(credential: str) -> str:
        before = states()
        command = start("recover", SYNOD, "backup", "recover", "--prefix=app/", env=os.environ | {"SYNOD_CREDENTIAL": credential})
        [name] = wait_for("the operation", lambda: states().keys() - before.keys())
        command.kill()
        return name

    def states() -> dict[str, bool]:
        """Returns whether each operation is cancelled."""
        records = map(json.loads, synod("backup", "operations", "-ojson", *AS_ROOT).splitlines())
        return {record["request"]["id"]: record["status"]["is_cancelled"] for record in records}

    # Restores wait behind a record that cannot be read.
    synod("put", "synod/backup/operation/active/0123456789ab", "{")
    credentials = [json.loads(synod("credential", "create", "desk", "-ojson")) for _ in range(3)]
    names = [submit(credential["credential"]) for credential in credentials]
    replaced, left, revoked = credentials

    for credential in (replaced, left):
        synod("login", "-", "--context=desk", input=credential["credential"])
    synod("logout")
    synod("context", "use", "prod")
    for credential in (replaced, left):
        fails("is revoked", "get", "where", SYNOD_CREDENTIAL=credential["credential"])

    # The round that cancels the third has seen both logouts.
    synod("credential", "revoke", revoked["id"], env=os.environ | {"SYNOD_CREDENTIAL": revoked["credential"]})
    wait_for("the cancellation", lambda: states()[names[2]])
    assert not states()[names[0]] and not states()[names[1]]

    synod("credential", "revoke", left["id"])
    wait_for("the later cancellation", lambda: states()[names[1]])
    assert not states()[names[0]]


def check_trial_cluster_never_replaces_a_context() -> None:
    trial = start_node("trial", "http://127.0.0.1")
    wait_for("the trial cluster", lambda: synod("put", "where", "trial", "--endpoints=127.0.0.1:2379") or True)
    fails("SYNOD_CONTEXT=prod or SYNOD_CONTEXT=local", "put", "where", "guessed")
    assert "trial" in synod("get", "where", env=os.environ | {"SYNOD_CONTEXT": "local"})
    assert "secure" in synod("get", "where", env=os.environ | {"SYNOD_CONTEXT": "prod"})
    trial.terminate()
    trial.wait()
    output = synod("get", "where", check=False)
    assert "secure" in output and "using context prod" in output, output
    fails("no endpoint answers", "get", "where", SYNOD_CONTEXT="local")


def check_console() -> None:
    Path("xdg-open").write_text('#!/bin/sh\necho "$1" >opened\n')
    Path("xdg-open").chmod(0o755)
    variables = {"PATH": f"{Path.cwd()}:{os.environ['PATH']}", "DISPLAY": ":9"}
    relay = start("console", SYNOD, "console", env=os.environ | variables)
    link = urlsplit(wait_for("the browser", lambda: Path("opened").read_text().strip()))
    assert link.geturl() in Path("console.log").read_text()

    def ask(path: str, body: str | None = None, **headers: str) -> tuple[int, str, str]:
        connection = http.client.HTTPConnection(link.netloc, timeout=30)
        connection.request("GET" if body is None else "POST", path, body, headers)
        response = connection.getresponse()
        return response.status, response.read().decode(), response.getheader("Set-Cookie", "")

    assert [ask(path)[0] for path in ("/synod/login", "/open/", f"{link.path}0")] == [401] * 3
    status, _, cookie = ask(link.path)
    assert status == 303 and "HttpOnly" in cookie and ask(link.path)[0] == 401
    cookie, own, query = cookie.split(";")[0], f"http://{link.netloc}", '{"key": "d2hlcmU="}'
    assert "<html" in ask("/console", Cookie=cookie)[1]
    assert json.loads(ask("/synod/login", Cookie=cookie)[1]) == {"user": "root"}
    assert '"kvs"' in ask("/v3/kv/range", query, Cookie=cookie, Origin=own)[1]
    assert ask("/v3/kv/range", query, Cookie=cookie, Origin="http://other.example")[0] == 403
    relay.terminate()
    fails("must be a loopback address", "console", "--listen=0.0.0.0:0")


def test() -> None:
    os.environ["XDG_CONFIG_HOME"] = str(Path("config").resolve())
    synod("backup", "key", "backup.key")
    Path("backups").mkdir()
    backups = [f"--backup-to={Path('backups').resolve()}", f"--backup-key-file={Path('backup.key').resolve()}", "--backup-schedule=@yearly"]
    node = start_node("secure", "https://127.0.0.2", "--cluster-file=cluster.pem", *backups)
    first = wait_for("the cluster", lambda: synod("credential", "create", "laptop", *AS_ROOT))
    synod("login", "-", "--context=prod", input=first)
    modes = [Path(f"config/synod/contexts/{name}").stat().st_mode & 0o777 for name in ("", "prod.json")]
    assert modes == [0o700, 0o600], modes
    synod("put", "where", "secure")
    check_ci()
    check_operation_outlives_logout()
    check_trial_cluster_never_replaces_a_context()
    check_console()

    brief = synod("credential", "create", "brief", "--ttl=1s")

    def has_expired() -> bool:
        fails("has expired", "get", "where", SYNOD_CREDENTIAL=brief)
        return True

    wait_for("its expiry", has_expired)
    assert "CredentialRevoke" in Path("secure.log").read_text()

    # A credential that could not be revoked is not thrown away.
    node.terminate()
    node.wait()
    fails("logout --forget prod", "logout")
    assert contexts() == {"prod": True}

    # Nor is one that could not be tried.
    fails("the context late is stored, but this computer cannot reach the cluster", "login", "-", "--context=late", stdin=first)
    assert "late" in contexts()


main(test)
