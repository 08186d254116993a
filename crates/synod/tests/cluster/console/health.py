"""health.py BALANCER FLAGS: a service that fails a third of its requests is failing, and one that is only slow is degraded."""

import sys

from browser import Browser, synod
from shop import start_load

SERVER = """
import http.server, itertools, os, sys
statuses = itertools.cycle(map(int, sys.argv[1:]))
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200 if self.path == "/up" else next(statuses))
        self.send_header("Content-Length", "0")
        self.end_headers()
http.server.ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""
#: A verdict about latency needs minutes of calm traffic, so the page is given one.
ADD_VERDICT = """{
  const real = fetch;
  window.fetch = async (path, how) => {
    const response = await real(path, how);
    if (path !== '/synod/diagnosis') return response;
    const slow = {cause: 'clients suffer', node: 'calm', what: 'Requests to calm are slow', certainty: 'likely', harm: '', evidence: [], remedy: ''};
    return Response.json({...(await response.json()), incidents: [slow]});
  };
}"""

for name, statuses in (("flaky", ["200", "200", "500"]), ("calm", ["200"])):
    size = ["--cores=0.05", "--memory=128MiB", "--check-path=/up", "--min-healthy-time=1s"]
    synod("deploy", name, *size, "--command", sys.executable, "-c", SERVER, *statuses)
    synod("route", "set", f"*/{name}/", name)
    start_load(sys.argv[1], name, 2)

with Browser() as page:
    page.open("#services/flaky")
    assert "of requests fail" in page.expect("[data-tile=Health]", "Failing", 90)

    page.open("#services/calm")
    page.expect("[data-tile=Health]", "Healthy", 60)
    page.run(ADD_VERDICT)
    page.expect("[data-tile=Health]", "Degraded")
