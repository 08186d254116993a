up --nodes 1 --jobs
takes_jobs 1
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
synod deploy web --application shop --no-port --command python3 "$PWD/shop/app.py"
patience=150 eventually "synod profile shop/web | grep 'lock.*export'"
