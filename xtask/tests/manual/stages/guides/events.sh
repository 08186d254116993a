up --jobs
takes_jobs 3
mkdir -p shop
cat > shop/app.py <<'PROGRAM'
import fcntl, threading, time

def export():
    with open("/tmp/ledger", "w") as ledger:
        fcntl.flock(ledger, fcntl.LOCK_EX)
        time.sleep(900)

for _ in range(2):
    threading.Thread(target=export).start()
export()
PROGRAM
synod deploy reports --application shop --no-port --command python3 "$PWD/shop/app.py"
synod deploy web --application shop --command sh -c \
  'for n in $(seq 30); do printf "customer=%s\n" acme acme globex; done; exec python3 -m http.server $PORT 2>/dev/null'
eventually "synod events shop --count | grep -w 90"
## before: status=404
synod route set shop.example.com shop-web
eventually "curl -H 'Host: shop.example.com' 127.0.0.1:8080/"
for n in $(seq 11); do curl -o /dev/null -H 'Host: shop.example.com' 127.0.0.1:8080/; done
command curl -so /dev/null -H 'Host: shop.example.com' 127.0.0.1:8080/pricing
eventually 'synod events shop --kind request | grep pricing'
## before: --kind span
# What an SDK would send.
python3 - >spans.json <<'PROGRAM'
import json, time

start = time.time_ns() - 5 * 10**9

def span(name, kind, span_id, parent, from_ms, to_ms):
    return {
        "traceId": "4bf92f3577b34da6a3ce929d0e0e4736", "spanId": span_id, "parentSpanId": parent, "name": name, "kind": kind,
        "startTimeUnixNano": str(start + from_ms * 10**6), "endTimeUnixNano": str(start + to_ms * 10**6),
    }

names = {"service.name": "web", "service.namespace": "shop"}
resource = {"attributes": [{"key": key, "value": {"stringValue": value}} for key, value in names.items()]}
spans = [span("GET /cart", 2, "00f067aa0ba902b7", "", 0, 1240), span("load prices", 1, "53995c3f42cd8ad8", "00f067aa0ba902b7", 12, 992)]
print(json.dumps({"resourceSpans": [{"resource": resource, "scopeSpans": [{"spans": spans}]}]}))
PROGRAM
curl -o /dev/null localhost:7070/v1/traces -H 'Content-Type: application/json' -d @spans.json
eventually 'synod events shop --kind span | grep prices'
## before: synod profile
patience=150 eventually "synod profile shop/reports | grep 'lock.*export'"
## after: synod profile
synod profile shop/reports --output json | grep '"state":"lock"'
## sample: synod-telemetry
