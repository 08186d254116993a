up --jobs --data-dir cluster
cluster=$!
takes_jobs 3
ln -s ~/cluster/n3 /var/lib/synod
# The verdict on a lost leader has other words.
eventually synod admin member lead n1

mkdir cart
cat >cart/views.py <<'FILE'
import http.server, os, traceback

ITEM = {"price": 3}

class Cart(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        status = 200
        try:
            if self.path == "/cart":
                # The second release breaks once the update is over.
                item = {} if os.environ["PRICING"] == "new" and os.path.exists(os.environ["BROKEN"]) else ITEM
                item["price"]
        except KeyError:
            traceback.print_exc()
            status = 500
        self.send_response(status)
        self.send_header("Content-Length", "2")
        self.end_headers()
        self.wfile.write(b"ok")

    def log_message(self, *_):
        pass

http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), Cart).serve_forever()
FILE
release() {
  synod deploy web --application shop --env "PRICING=$1" --env "BROKEN=$HOME/broken" --min-healthy-time 0s \
    --command python3 ~/cart/views.py
}
release old
while sleep 0.2; do command curl -so /dev/null 127.0.0.1:8080/shop-web/{,cart} -o /dev/null || true; done &
sleep 30
release new
# Otherwise the verdict also compares the new instance with the last requests of the old one.
sleep 15
touch broken
## before: synod explain$
patience=110 eventually "synod explain | grep -A3 'Suspected cause: the release' | grep -A2 'probably begins' | grep 'also  shop-web: KeyError'"
## before: --note
eventually "synod incidents | grep 'Requests to shop-web fail'"
## before: --at 2026
# The page names a time at which this cluster did not run.
synod() { command synod "${@/2026-12-20T14:02:00Z/$(date -u +%FT%TZ -d '10 seconds ago')}"; }
## after: --at 2026
unset -f synod
patience=150 eventually "! synod explain | grep '^Suspected cause'"
kill -9 "$(pgrep -P $cluster -f 'server --name n3')"
eventually "synod explain | grep '^n3 is not running (certain'"
## after: --data-dir
for command in 'explain service shop/web' 'ps shop' 'logs shop/web' 'history shop' 'profile shop/web' 'application forecasts' \
  'application remedies' 'explain --changes' "events shop --kind request --where 'status>=500'" \
  'events shop --kind request --percentile 99 --by endpoint,release'; do
  eventually "synod $command"
done
