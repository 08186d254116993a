"""The series that Synod records about deployed services without configuration."""

## test: callers_routes_metrics_and_log_templates_are_recorded_within_limits

import json
import urllib.parse

from scenarios.harness.base import STOP_AT_EXIT, SYNOD, main, start, start_cluster, synod
from scenarios.monitoring.client import NODES, REQUESTS, deploy, expect, fetch, query, random_word, start_worker, wait_until

# Serves /metrics, passes /buy on to $NEXT, and logs the query of every request as a line.
SERVICE = """
import http.client, http.server, os, threading, urllib.parse
class Service(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        path, _, query = self.path.partition('?')
        body = b'ok 1'
        if path == '/metrics' and 'HAS_METRICS' in os.environ:
            body = b'# TYPE orders_total counter\\norders_total 7\\nsynod_task_threads 999\\n'
        if path == '/buy' and 'NEXT' in os.environ:
            following.request('GET', '/cart/')
            following.getresponse().read()
        if query:
            print(urllib.parse.unquote(query), flush=True)
        self.send_response(200)
        self.send_header('Content-Type', 'text/plain')
        self.send_header('Content-Length', str(len(body)))
        self.end_headers()
        self.wfile.write(body)
    def log_message(self, *args): pass
following = http.client.HTTPConnection(os.environ.get('NEXT', ''))
http.server.ThreadingHTTPServer(('127.0.0.1', int(os.environ['PORT'])), Service).serve_forever()"""


def test() -> None:
    start_cluster(3)
    start_worker("w1")
    front, public, pages, dns = (f"127.0.0.1:{port}" for port in (8080, 8000, 8081, 8600))
    STOP_AT_EXIT.append(start("proxy", SYNOD, "proxy", "--listen", front, "--public-listen", public, "--pages", pages, "--dns", dns))
    program = ["--command", "python3", "-c", SERVICE]
    deploy("cart", "--env", "HAS_METRICS=1", *program)
    deploy("private", "--env", "HAS_METRICS=1", "--env", "SYNOD_METRICS=off", "--env", "SYNOD_LOG_TEMPLATES=off", *program)
    deploy("web", "--env", f"NEXT={front}", "--host", "shop.example", *program)
    wait_until("the route", lambda: fetch(f"http://{public}/", Host="shop.example")[0] == 200)
    wait_until("the private service", lambda: fetch(f"http://{front}/private/?a%20secret")[0] == 200)
    # The search for a caller has a time budget, which a busy machine may use up at times.
    bought = 0

    def buy() -> dict[str, float]:
        nonlocal bought
        assert fetch(f"http://{public}/buy?order%20{bought}%20was%20paid", Host="shop.example")[0] == 200
        bought += 1
        return query(f"sum by (caller, service) ({REQUESTS}{{caller!=''}})")

    assert list(wait_until("the edge", buy)) == ["web cart"]
    expect(f"sum({REQUESTS}{{service='cart'}})", {"": bought})
    expect(f"count by (route) ({REQUESTS}{{service='web'}} > 0)", {"shop.example": 1})
    expect("sum by (service, template) (synod_service_log_lines_total)", {"web order * was paid": bought})
    top = json.loads(synod("job", "logs", "web", "--templates", "--output", "json"))
    assert top == {"template": "order * was paid", "lines": bought, "example": f"order {bought - 1} was paid"}, top

    # A balancer has counted this service, so a trace of the same request must not count again.
    span = {"traceId": "ab" * 16, "spanId": "cd" * 8, "kind": 2}
    for name, number in (("cart", "ab"), ("other", "ef")):
        resource = {"attributes": [{"key": "service.name", "value": {"stringValue": name}}]}
        spans = [{"resource": resource, "scopeSpans": [{"spans": [span | {"traceId": number * 16}]}]}]
        body = json.dumps({"resourceSpans": spans}).encode()
        assert fetch(f"http://{NODES[0]}/v1/traces", body, Content_Type="application/json")[0] == 200
    expect(f"sum by (service) ({REQUESTS}{{collector!=''}})", {"other": 1})

    requests = "count({__name__=~'synod_service_request.*', balancer!=''})"
    before, total = query(requests), query(f"sum({REQUESTS}{{service='web'}})")[""]
    for _ in range(200):
        line = urllib.parse.quote(f"{random_word()} {random_word()}")
        assert fetch(f"http://{public}/{random_word()}?{line}", Host="shop.example")[0] == 200
        assert fetch(f"http://{front}/{random_word()}/", Host=random_word())[0] == 503
    expect(f"sum({REQUESTS}{{service='web'}})", {"": total + 200})
    expect("sum(synod_service_log_lines_total)", {"": bought + 200})
    assert query(requests) == before
    assert query("count(last_over_time(synod_service_log_lines_total[1h]))") == {"": 31}

    expect("sum by (job, service, task) (orders_total)", {"deployed cart 0@w1": 7})
    assert list(query("count by (service) (up{job='deployed'})")) == ["cart"]
    assert not query("synod_task_threads == 999")
    assert len(query("{__name__=~'synod_worker_.*', node='w1'} > 0")) >= 6


main(test)
