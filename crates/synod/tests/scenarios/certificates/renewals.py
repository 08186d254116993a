"""Two balancers move from a staging CA to production, follow its renewal information, and wait out
its rate limits. To skip hours, the test edits the times in a certificate's record."""

## needs: openssl
## test: certificates_follow_the_directory_its_advice_and_its_rate_limits

import email.utils
import json
import socket
import subprocess
import time
from functools import partial
from typing import Any

from scenarios.harness.authority import Authority, problem
from scenarios.harness.base import SCALE, SYNOD, main, start, start_cluster, synod, wait_for

HOST, OLD, LIMITED, LATE = "shop.example", "old.example", "limited.example", "late.example"
FIRST, SECOND = ADDRESSES = ["127.0.1.1", "127.0.1.2"]
DAY_S = 86_400
# Longer than it takes the balancers to find that they agree.
AGREEMENT_S = 13
BALANCERS: dict[str, subprocess.Popen[bytes]] = {}


def restart(address: str, authority: Authority) -> None:
    if address in BALANCERS:
        BALANCERS[address].terminate()
        BALANCERS[address].wait()
    ports = {"listen": 8080, "public-listen": 80, "https-listen": 443, "pages": 8404, "dns": 8600}
    listeners = [f"--{flag}={address}:{port}" for flag, port in ports.items()]
    options = [*listeners, *authority.options, "--trusted-proxies=127.0.2.0/24"]
    BALANCERS[address] = start(address, SYNOD, "proxy", *options)


def serial(authority: Authority, host: str = HOST) -> int:
    """Returns the serial number of the certificate that both balancers serve."""
    serials = set()
    for address in ADDRESSES:
        plain = socket.create_connection((address, 443), 10 * SCALE)
        with authority.trust.wrap_socket(plain, server_hostname=host) as stream:
            serials.add(int(str((stream.getpeercert() or {})["serialNumber"]), 16))
    assert len(serials) == 1
    return serials.pop()


def is_renewed(authority: Authority, old_serial: int) -> bool:
    return serial(authority) != old_serial


def record(host: str) -> dict[str, Any]:
    return dict(json.loads(synod("get", "--print-value-only", f"synod/acme/host/{host}")))


def store(host: str, fields: dict[str, Any]) -> None:
    synod("put", f"synod/acme/host/{host}", json.dumps(fields))


def downgrade(host: str) -> None:
    """Rewrites a record without its authority."""
    wait_for("the first poll", lambda: record(host)["poll_at"] > time.time() + 7_200)
    current = record(host)
    names = ["generation", "not_before", "not_after", "failures", "error", "retry_at"]
    store(host, {name: current[name] for name in names})


def request(host: str) -> str:
    return synod("route", "set", host, "web", "--certificate=auto", "--detach", check=False)


def seconds_to_order(host: str) -> float:
    rows = map(json.loads, synod("route", "certificates", "--output=json").splitlines())
    return float(next(row["next_order"] for row in rows if row["host"] == host)) - time.time()


def plain_status(source: str) -> int:
    """Sends a request as a balancer that has terminated TLS does."""
    with socket.create_connection((FIRST, 80), 10 * SCALE, (source, 0)) as stream:
        stream.sendall(f"GET / HTTP/1.1\r\nHost: {HOST}\r\nX-Forwarded-Proto: https\r\n\r\n".encode())
        return int(stream.makefile().readline().split()[1])


def change_directory(staging: Authority, production: Authority) -> None:
    for address in ADDRESSES:
        restart(address, staging)
    for host in (HOST, OLD):
        request(host)
        wait_for("a staging certificate", partial(serial, staging, host))
    assert 59 * DAY_S < seconds_to_order(HOST) <= 60 * DAY_S
    # The service has no instances, so a request that is not redirected gets 503.
    assert (plain_status("127.0.2.1"), plain_status("127.0.3.1")) == (503, 308)

    restart(FIRST, production)
    time.sleep(AGREEMENT_S + 5)
    assert (len(staging.attempts), production.attempts) == (2, [])

    downgrade(OLD)
    production.refusals[HOST] = problem(500, "serverInternal", "Error creating new order")
    restart(SECOND, production)
    wait_for("the certificate without an authority to go", lambda: serial(production, OLD), 60)
    wait_for("the failure", lambda: record(HOST)["failures"])
    assert serial(staging)
    del production.refusals[HOST]
    request(HOST)
    wait_for("a trusted certificate", lambda: serial(production))
    assert (len(staging.orders), len(production.orders)) == (2, 2)
    assert not any("replaces" in order for order in production.orders)

    downgrade(OLD)
    wait_for("the record to name its authority", lambda: record(OLD).get("authority"))
    wait_for("its renewal information", lambda: seconds_to_order(OLD) > 69 * DAY_S)
    assert production.attempts.count(OLD) == 1


def follow_advice(production: Authority) -> None:
    for is_replaced in (False, True):
        before = serial(production)
        certificate = production.certificate_id(before)
        wait_for("the suggested time", lambda: seconds_to_order(HOST) > 69 * DAY_S)
        assert production.polls.count(certificate) == 1
        if is_replaced:
            production.orders.append({"replaces": certificate})
        # The CA is about to revoke the certificate.
        production.windows[certificate] = time.time() - 7_200
        store(HOST, record(HOST) | {"poll_at": 0, "issued_at": int(time.time()) - DAY_S})
        wait_for("an early renewal", partial(is_renewed, production, before))
        assert production.orders[-1].get("replaces") == (None if is_replaced else certificate)


def wait_out_limits(production: Authority) -> None:
    detail = "too many certificates (5) already issued for this exact set of identifiers"
    production.refusals[LIMITED] = problem(429, "rateLimited", detail, "12000")
    request(LIMITED)
    report = wait_for("a warning", lambda: LIMITED in (out := synod("explain", check=False)) and out)
    words = " ".join(str(report).split())
    assert f"rate limit is reached: {detail}" in words and "port 80" not in words, words
    assert "the next order is in 3 h" in request(LIMITED)

    for address in ADDRESSES:
        restart(address, production)
    production.outage = 503, {"Retry-After": email.utils.formatdate(time.time() + DAY_S, usegmt=True)}, ""
    request(LATE)
    wait_for("the outage", lambda: "unavailable" in record(LATE)["error"])
    production.outage = None
    assert DAY_S - 600 < seconds_to_order(LATE) <= DAY_S + 2
    assert 11_400 < seconds_to_order(LIMITED) <= 12_000

    del production.refusals[LIMITED]
    store(LATE, record(LATE) | {"retry_at": 0})
    wait_for("an order after the wait", lambda: serial(production, LATE))
    assert production.attempts.count(LIMITED) == 1


def test() -> None:
    start_cluster(1)
    staging = Authority("staging", "(STAGING) Mock", has_renewal_info=False)
    production = Authority("production", "Mock", has_renewal_info=True)
    change_directory(staging, production)
    follow_advice(production)
    wait_out_limits(production)


main(test)
