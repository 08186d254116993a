"""scenarios.teams.routes SYNOD PEERS [CASE...]: two teams use every option of a route, on one node.

A late response, a pausing stream and an idle WebSocket stay open while the other cases run.
"""

## needs: /usr/lib/python3/dist-packages/websockets curl openssl peers/deb/busybox-static peers/deb/runc
## test: slow_response_events_and_websocket_pass_with_every_option_of_a_route

import json
import os
import select
import socket
from pathlib import Path

from scenarios.harness.base import SYNOD, key_pair, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, box, check, push_box
from scenarios.harness.cases import attempt, run_cases
from scenarios.harness.users import add_team, enable_passwords

SHOP, BLOG = "--user=shop:shop", "--user=blog:blog"
SITE, DIARY = "https://www.shop.test", "http://blog.shop.test"
LOGIN, USER = "--user=ann:pw", "ann:$2b$04$vB8ckt1b0vl8Y9HmWShWdOtKO9th2.LzLIyR5JM79IoJwuoY9rBxC"
CURL = ["curl", "-q", "-sSi", "--connect-to", "::127.0.0.1:", "--cacert", "trusted.pem"]
# Answers one connection. A WebSocket's first message has one byte, and comes back.
SERVER = r"""
read -r method path _
while read -r name value && [ -n "$value" ]; do
    case $name in sec-websocket-key:) key=${value%?};; esac
done
ok() { printf 'HTTP/1.1 200 OK\r\nConnection: close\r\nETag: "1"\r\nContent-Type: %s\r\n\r\n' "$1"; }
case $path in
/late) sleep 90; ok text/plain; echo finished;;
/events) ok text/event-stream; printf 'data: first\n\n'; sleep 90; printf 'data: finished\n\n';;
/lines) ok text/plain; echo first; sleep 90; echo finished;;
/broken) ;;
/socket)
    accept=$(printf %s258EAFA5-E914-47DA-95CA-C5AB0DC85B11 "$key" | sha1sum | cut -c-40 | xxd -r -p | base64)
    printf 'HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Accept: %s\r\n\r\n' "$accept"
    set -- $(dd bs=1 count=7 2>/dev/null | od -An -tu1)
    printf 8101%02x8800 $(($3 ^ $7)) | xxd -r -p; sleep 1;;
*) ok text/html; [ "$method" = HEAD ] || { seq 300 | tr '\n' ' '; echo "page of $TEAM"; };;
esac
"""
WEBSOCKET = """
import asyncio, ssl, websockets
async def talk():
    tls = ssl.create_default_context(cafile="trusted.pem")
    place = {"host": "127.0.0.1", "port": 443, "server_hostname": "www.shop.test"}
    async with websockets.connect("wss://ann:pw@www.shop.test/socket", ssl=tls, ping_interval=None, **place) as peer:
        print("first", flush=True)
        await asyncio.sleep(90)
        await peer.send("x")
        assert await peer.recv() == "x"
        print("finished", flush=True)
asyncio.run(talk())
"""


def issue(name: str, host: str) -> list[str]:
    """Creates a certificate that the clients trust, and returns the options that upload it."""
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", f"{name}.key"]
    subject = ["-subj", f"/CN={name}", "-addext", f"subjectAltName=DNS:{host}"]
    run("openssl", "req", "-x509", *key, *subject, "-days", "90", "-out", f"{name}.pem")
    with Path("trusted.pem").open("a") as trusted:
        trusted.write(Path(f"{name}.pem").read_text())
    return [f"--certificate-file={name}.pem", f"--certificate-key={name}.key"]


def deployment(team: str, **options: object) -> list[str]:
    variables = {"TEAM": team, "SERVER": SERVER.replace("$", "$$")}
    script = f'nc -ll -p 80 -e sh -c "$SERVER" & {IDLE}'
    web = box(script, image="box:1", pull_policy="never", environment=variables, healthcheck=check("true"))
    web["x-synod"] = {"port": 80, "error_page": "error.html", "maintenance_page": "closed.html", **options}
    Path(f"{team}.yaml").write_text(json.dumps({"name": team, "services": {"web": web}}))
    return ["deploy", f"{team}.yaml", "--min-healthy-time=1s", f"--user={team}:{team}"]


def gets(url: str, parts: list[str], *options: str) -> None:
    def has_parts() -> bool:
        answer = run(*CURL, "--max-time", "10", *spelled(*options), url, check=False)
        assert all(part in answer for part in parts), answer
        return True

    wait_for(f"{parts} from {url} {options}", has_parts, 12)


def spelled(*options: str) -> list[str]:
    """Splits `--option=value`, which curl does not accept."""
    return [word for option in options for word in option.split("=", 1)]


def refuses(reason: str, *args: str) -> None:
    is_done, said = attempt(*args)
    assert not is_done and reason in " ".join(said.split()), (args, said)


def printed(name: str, word: str) -> bool:
    text = Path(f"{name}.log").read_text()
    assert word in text, text
    return True


def open_streams() -> None:
    for name in ("late", "events", "lines"):
        start(name, *CURL, *spelled(LOGIN), "--no-buffer", "--compressed", f"{SITE}/{name}")
    start("socket", "/usr/bin/python3", "-c", WEBSOCKET)
    wait_for("the first parts", lambda: all(printed(name, "first") for name in ("events", "lines", "socket")))
    assert printed("lines", "content-encoding") and "content-encoding" not in Path("events.log").read_text()


def end_streams() -> None:
    names = ("late", "events", "lines", "socket")
    wait_for("the last parts", lambda: all(printed(name, "finished") for name in names), 110)


def compression() -> None:
    for coding, version in (("gzip", "--http1.1"), ("zstd", "--http2")):
        options = [LOGIN, version, "--compressed", f"--header=Accept-Encoding: {coding}"]
        headers = [f"content-encoding: {coding}", "vary: Accept-Encoding", f'etag: "1-synod-{coding}"']
        gets(SITE, [*headers, "300 page of shop"], *options)
        gets(SITE, headers, "--head", *options)
    gets(SITE, ['etag: "1"', "vary: Accept-Encoding", "page of shop"], LOGIN)


def wildcards() -> None:
    gets("http://any.shop.test", ["location: https://any.shop.test/"])
    gets("https://any.shop.test", [f"location: {SITE}/"])
    gets(DIARY, ["page of blog"])
    for host in ("granted.shop.test", "a.b.shop.test", "shop.test"):
        gets(f"http://{host}", ["404 Not Found"])
    refuses("must all belong", "route", "set", "any.shop.test", "blog-web", BLOG)
    refuses("must all belong", "route", "set", "granted.shop.test", "shop-web", SHOP)
    refuses("does not belong", *deployment("blog", hosts=["*.shop.test/blog"]), "--dry-run")
    synod("role", "grant-application", "wiki", "wiki", "--host=any.shop.test")
    gets("http://any.shop.test", ["404 Not Found"])
    synod("route", "set", "*", "blog-web", BLOG)
    gets("http://free.test", ["page of blog"])
    gets("http://any.shop.test", ["404 Not Found"])
    synod("route", "remove", "*", BLOG)


def certificates() -> None:
    gets("https://blog.shop.test", ["curl: (35)"])
    files, route = issue("own", "own.test"), ["route", "set", "own.test", "blog-web", BLOG]
    refuses("private key", *route, files[0], "--certificate-key=shop.key")
    refuses("other hosts", *route, *issue("wild", "*.shop.test"))
    refuses("must belong", "route", "set", "www.shop.test", "blog-web", BLOG, *issue("www", "www.shop.test"))
    synod(*route, *files)
    gets("https://own.test", ["page of blog"])
    synod(*route, *issue("renewed", "own.test"))
    gets("https://own.test", ["page of blog"], "--cacert=renewed.pem")
    assert synod("route", "certificates").count("your own") == 2
    synod(*route, "--certificate=none")
    gets("https://own.test", ["curl: (35)"])
    synod("route", "set", "lost.shop.test", "shop-web", SHOP, *issue("lost", "lost.shop.test"))
    gets("https://lost.shop.test", ["page of shop"], "--cacert=lost.pem")
    synod("route", "remove", "lost.shop.test", SHOP)
    synod("role", "grant-application", "wiki", "wiki", "--host=lost.shop.test")
    gets("https://lost.shop.test", ["curl: (35)"])
    assert not attempt("file", "get", ".acme/certificate/*.shop.test", SHOP)[0]
    secret = Path("shop.key").read_bytes().splitlines()[2]
    stored = [path for path in Path("n1.synod").rglob("*") if path.is_file() and not path.is_symlink()]
    assert stored and not [path for path in [*stored, Path("n1.log")] if secret in path.read_bytes()]


def restrictions() -> None:
    gets(SITE, ["www-authenticate: Basic"])
    route = ["route", "set", "blog.shop.test", "blog-web", BLOG]
    synod("route", "set", "blog.shop.test/api", "blog-web", BLOG)
    refuses("--all-paths", *route, "--allow=192.0.2.1")
    synod(*route, "--allow=192.0.2.1", "--all-paths")
    gets(f"{DIARY}/api", ["403 Forbidden"])
    synod(*route, "--unset=allow", "--all-paths")
    gets(f"{DIARY}/api", ["page of blog"])


def pages() -> None:
    def is_explained() -> bool:
        said = " ".join(attempt("explain", BLOG)[1].split())
        assert "No fault is known, but the visitors of blog-web get a maintenance page" in said, said
        return True

    refuses("has no route", "route", "maintenance", "on", "blog-web", SHOP)
    synod("route", "maintenance", "on", "blog/web", "--retry-after=2m", BLOG)
    synod(*deployment("blog", hosts=["blog.shop.test"], compress=True))
    gets(DIARY, ["503 Service", "retry-after: 120", "back soon"])
    wait_for("the diagnosis", is_explained)
    assert "blog-web" not in attempt("explain", SHOP)[1]
    synod("route", "maintenance", "off", "blog/web", BLOG)
    gets(DIARY, ["page of blog"])
    gets(f"{DIARY}/broken", ["502 Bad", "text/html", "we are sorry"])


def test() -> None:
    Path("seal").write_text(os.urandom(32).hex())
    Path("seal").chmod(0o600)
    [node] = start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB", "--sealing-key-file=seal", "--task-user=root", is_apart=True)
    push_box(f"{node.address}:9000", key_pair())
    enable_passwords()
    for team, hosts in (("shop", ["*.shop.test"]), ("blog", ["blog.shop.test", "granted.shop.test", "own.test", "*"])):
        add_team(team)
        synod("role", "grant-application", team, team, "--image=box", *(f"--host={host}" for host in hosts))
    issue("shop", "*.shop.test")
    Path("error.html").write_text("<p>we are sorry")
    Path("closed.html").write_text("<p>back soon")
    authority = socket.create_server(("127.0.0.1", 14000))
    acme = ["--acme-directory=https://127.0.0.1:14000/dir", "--acme-cacert=shop.pem"]
    start("balancer", SYNOD, "proxy", "--public-listen=127.0.0.1:80", "--https-listen=127.0.0.1:443", *acme)
    shop = deployment(
        "shop",
        hosts=["*.shop.test"],
        certificate={"file": "shop.pem", "key": "shop.key"},
        timeout="3m",
        redirect_to="www.shop.test",
        allow=["127.0.0.0/8"],
        basic_auth=[USER.replace("$", "$$")],
        rate_limit="50/s",
        compress=True,
    )
    print(synod(*shop), synod(*deployment("blog", hosts=["blog.shop.test"])))
    gets(SITE, ["page of shop"], LOGIN)
    assert "gets your certificate" not in attempt(*shop, "--dry-run")[1]
    run_cases(open_streams, compression, wildcards, certificates, restrictions, pages, end_streams)
    assert not select.select([authority], [], [], 0)[0], "a balancer has called the certificate authority"


if __name__ == "__main__":
    main(test)
