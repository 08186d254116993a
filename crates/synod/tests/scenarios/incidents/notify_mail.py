"""notify_mail.py SYNOD PEERS: one node sends mail to aiosmtpd, about the problems that need no
configuration, and obeys silences. Python's parser reads the messages."""

## needs: openssl peers/smtp
## test: default_alerts_arrive_by_mail_and_obey_silences

import email
import email.policy
import json
import os
import ssl
import sys
import time
from email.message import EmailMessage
from importlib import import_module
from pathlib import Path
from typing import Any

from scenarios.harness.base import PEERS, get, main, run, start_cluster, synod, wait_for

#: An address of this namespace that Synod does not take for loopback.
REMOTE = "198.18.0.100"
PASSWORD = "hunter2/secret"
LOGIN = "ann:hunter2%2Fsecret@"
ADDRESSES = "?from=synod@example.com&to=ops@example.com,dev+1@example.com"
OUTPUT = "Bcc: thief@example.com\n\n.\nRCPT TO:<thief@example.com>\n..\n<b>\u00e9</b>\nthe end"
TITLE = "a\r\nBcc: thief@example.com =?utf-8?q?=0AX:_y?= \u00e9"
HEADERS = {"From", "To", "Subject", "Date", "Message-ID", "Auto-Submitted", "MIME-Version", "Content-Type", "Content-Transfer-Encoding"}
MAILS: list[EmailMessage] = []
RECIPIENTS: list[str] = []
#: The port of each login, and whether it had TLS.
LOGINS: list[tuple[int, bool]] = []


class Mailbox:
    async def handle_RCPT(self, _server: Any, _session: Any, envelope: Any, address: str, _options: Any) -> str:
        envelope.rcpt_tos.append(address)
        return "550 5.1.1 no such user" if address.startswith("nobody") else "250 OK"

    async def handle_DATA(self, _server: Any, session: Any, envelope: Any) -> str:
        assert set(envelope.rcpt_tos) <= {"ops@example.com", "dev+1@example.com"} and session.host_name == "example.com", envelope.rcpt_tos
        RECIPIENTS.extend(envelope.rcpt_tos)
        MAILS.append(email.message_from_bytes(envelope.content, policy=email.policy.default))
        return "250 OK"


def certificate(name: str) -> ssl.SSLContext:
    extensions = ["-addext", f"subjectAltName=IP:{REMOTE}", "-addext", "basicConstraints=critical,CA:FALSE"]
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", f"{name}.key"]
    run("openssl", "req", "-x509", *key, "-out", f"{name}.pem", "-subj", f"/CN={name}", *extensions)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(f"{name}.pem", f"{name}.key")
    return context


def start_servers() -> None:
    sys.path.insert(0, str(next(PEERS.glob("smtp/lib/*/site-packages"))))
    controller, smtp = import_module("aiosmtpd.controller"), import_module("aiosmtpd.smtp")

    def authenticate(server: Any, _session: Any, _envelope: Any, _mechanism: str, login: Any) -> Any:
        LOGINS.append((server.transport.get_extra_info("sockname")[1], bool(server.transport.get_extra_info("ssl_object"))))
        return smtp.AuthResult(success=tuple(login) == (b"ann", PASSWORD.encode()), handled=False)

    run("ip", "address", "add", REMOTE, "dev", "lo")
    trusted = certificate("trusted")
    servers: list[tuple[str, int, dict[str, Any]]] = [
        (REMOTE, 587, {"tls_context": trusted, "require_starttls": True}),
        (REMOTE, 465, {"ssl_context": trusted}),
        (REMOTE, 588, {"tls_context": certificate("forged")}),
        (REMOTE, 25, {}),
        ("127.0.0.1", 2525, {}),
    ]
    for host, port, options in servers:
        controller.Controller(Mailbox(), host, port, authenticator=authenticate, auth_require_tls=False, **options).start()
    os.environ["SSL_CERT_FILE"] = str(Path("trusted.pem").resolve())


def about(words: str) -> list[EmailMessage]:
    return [mail for mail in MAILS if words in mail["Subject"]]


def text_of(mail: EmailMessage) -> str:
    assert not mail.defects and mail.get_content_type() == "text/plain", mail
    assert len(mail) == len(set(mail)) and set(mail) - {"In-Reply-To", "References"} <= HEADERS, mail.keys()
    return str(mail.get_content()).replace("\r\n", "\n")


def connect() -> None:
    for url, outcome in [
        (f"smtp://{LOGIN}{REMOTE}{ADDRESSES}", "was delivered"),
        (f"smtps://{LOGIN}{REMOTE}{ADDRESSES}", "was delivered"),
        (f"smtp://{LOGIN}127.0.0.1:2525{ADDRESSES}", "was delivered"),
        (f"smtp://{REMOTE}{ADDRESSES}&tls=none", "was delivered"),
        (f"smtp://{LOGIN}{REMOTE}:25{ADDRESSES}", "STARTTLS"),
        (f"smtp://{LOGIN}{REMOTE}:25{ADDRESSES}&tls=none", "a password needs TLS"),
        (f"smtp://{LOGIN}{REMOTE}:588{ADDRESSES}", "certificate"),
        (f"smtp://ann:hunter2@{REMOTE}{ADDRESSES}", "535"),
        (f"smtp://{LOGIN}{REMOTE}{ADDRESSES},nobody@example.com", "550"),
    ]:
        output = synod("notify", "add", "mail", url, check=False)
        assert outcome in output and "hunter2" not in output, (url, output)
        assert ("removed" in synod("notify", "remove", "mail", check=False)) == (outcome == "was delivered")
    assert RECIPIENTS == 5 * ["ops@example.com", "dev+1@example.com"], RECIPIENTS
    assert set(LOGINS) == {(587, True), (465, True), (2525, False)}, LOGINS
    synod("notify", "add", "mail", f"smtp://{LOGIN}{REMOTE}{ADDRESSES}", "--console-url=https://ops.example.com/console")
    synod("notify", "add", "dead", "http://127.0.0.1:8098/hook", "--no-test")


def silence(*options: str) -> Any:
    return json.loads(synod("silence", "add", "--output=json", *options))


def check_rights() -> None:
    team = "--user=team:team"
    for options in (["--application=blog"], ["--service=blog/report"], ["--service=blog-report"], ["--machine=n1"], ["--alert=crash loop"]):
        assert "only your own" in synod("silence", "add", *options, team, check=False), options
    own, other = silence("--service=shop-report", "--alert=never", team), silence("--machine=n7", "--for=2d")
    assert (own["author"], own["matchers"]["application"], other["warnings"]) == ("team", "shop", ["there is no machine n7"])
    listing = synod("silence", "list", team)
    assert own["id"] in listing and other["id"] not in listing, listing
    assert "only your own" in synod("silence", "remove", other["id"], team, check=False)
    synod("silence", "remove", own["id"], team)
    assert "no active silence" in synod("silence", "remove", own["id"], check=False)


def schedule(application: str, name: str, when: str, script: str) -> None:
    options = [f"--application={application}", f"--name={name}", f"--schedule={when}", "--memory=32MiB"]
    synod("job", "run", *options, "--command", "sh", "-c", script)


def test() -> None:
    start_servers()
    Path("output").write_text(OUTPUT)
    rule = {"alert": "Hostile", "expr": "vector(1)", "annotations": {"summary": TITLE}}
    Path("rules.yml").write_text(json.dumps({"groups": [{"name": "own", "interval": "1s", "rules": [rule]}]}))
    options = ["--monitor-rules=rules.yml", "--monitor-webhooks=http://127.0.0.1:8098/hooks/abc", "--open-metrics"]
    start_cluster(1, "--jobs", "--bcrypt-cost=4", "--job-offer=cores=4,memory=4GiB", *options)
    assert "use `synod notify add NAME URL`" in Path("n1.log").read_text()
    connect()
    for application in ("shop", "blog"):
        schedule(application, "report", "0 0 1 1 *", f"cat {Path.cwd()}/output >&2; test -e {Path.cwd()}/fixed")
    schedule("blog", "hangs", "@every 10s", "exec sleep 3600")
    fill = 'head -c 950000 /dev/urandom > "$SYNOD_VOLUME_DATA/file"; exec sleep 3600'
    synod("deploy", "db", "--application=blog", "--no-port", "--min-healthy-time=1s", "--volume=data:data:size=1MiB", "--command", "sh", "-c", fill)
    for name in ("root", "team"):
        synod("user", "add", name, input=f"{name}\n")
    synod("role", "grant-application", "shop", "shop")
    synod("user", "grant-role", "team", "shop")
    synod("auth", "enable")
    os.environ["SYNOD_USER"] = "root:root"
    check_rights()

    # The team's silence stays, and must not hold back the mail to the cluster's receiver.
    assert silence("--application=shop", "--user=team:team")["team_only"]
    held = silence("--application=shop", "--comment=maintenance")
    short = silence("--service=blog/report", "--for=20s")
    for job in ("shop-report", "blog-report"):
        synod("job", "trigger", job, check=False)
    [failed] = wait_for("the end of the short silence", lambda: about("blog/report failed"), 60)
    assert time.time() * 1000 >= short["until_ms"] and not about("shop/report")
    assert short["id"] not in synod("silence", "list")
    body = text_of(failed)
    assert OUTPUT in body and body.split()[-1].startswith("https://ops.example.com/console#incidents/"), body
    assert 'synod_notifications_silenced_total{receiver="mail",format="mail"} 2\n' in get("127.0.0.1:2379", "/metrics")
    synod("silence", "remove", held["id"])
    wait_for("the end of the long silence", lambda: about("shop/report failed"))
    assert "scheduled run of shop-report has failed" in synod("doctor", "--user=team:team", check=False)

    silence("--application=blog", "--alert=failed schedule")
    Path("fixed").touch()
    synod("job", "trigger", "blog-report")
    wait_for("the resolution", lambda: len(about("blog/report failed")) == 2, 60)
    assert about("blog/report failed")[1]["In-Reply-To"] == failed["Message-ID"]
    for words in ("Hostile", "blog/hangs has missed", "blog/db has a volume that is nearly full", "receiver dead keep failing"):
        [mail] = wait_for(words, lambda: about(words), 90)  # noqa: B023
        assert "`synod " in text_of(mail), mail
    assert about("Hostile")[0]["Subject"] == "[Synod] Hostile: a Bcc: thief@example.com = ?utf-8?q?=0AX:_y?= \u00e9"
    findings = synod("doctor", check=False)
    assert "receiver dead keep failing" in findings and "blog-report" not in findings, findings
    assert "hunter2" not in Path("n1.log").read_text()


main(test)
