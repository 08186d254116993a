up --nodes 1 --jobs
takes_jobs 1
synod deploy web --application shop --min-healthy-time 0s --command sh -c 'exec python3 -m http.server $PORT'
python3 -c '
import http.server, json
class Slack(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
    def do_POST(self):
        has_text = json.loads(self.rfile.read(int(self.headers["Content-Length"]))).get("text")
        self.send_response(200 if has_text else 400)
        self.end_headers()
        self.wfile.write(b"ok" if has_text else b"no_text")
http.server.HTTPServer(("127.0.0.1", 8099), Slack).serve_forever()' 2>/dev/null &
eventually 'command curl -s 127.0.0.1:8099'
SLACK_WEBHOOK_URL=http://127.0.0.1:8099/services/T0/B0/secret
SHOP_WEBHOOK_URL=http://127.0.0.1:8099/services/T0/B1/secret
PING_URL=http://127.0.0.1:8099/ping
## sample: shop/web keeps crashing
## sample: n2 is not running, or is cut off
