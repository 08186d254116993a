#!/bin/bash
# Replaces the cluster file of three nodes in the manual's three rounds, without a pause. A worker's
# service must keep running, and its output must stay readable.
# Usage: replace_cluster_file.sh SYNOD SEVEN PORTS, in an empty directory.
set -eu
synod=$1 port=("${@:2}") pid=()
trap 'kill "${pid[@]}" 2>/dev/null; wait' EXIT
umask 077
export SYNOD_ENDPOINTS=127.0.0.1:${port[0]},127.0.0.1:${port[1]},127.0.0.1:${port[2]}
members=n0=https://127.0.0.1:${port[3]},n1=https://127.0.0.1:${port[4]},n2=https://127.0.0.1:${port[5]}

eventually() {
  for _ in $(seq 300); do "$@" >last 2>&1 && return; sleep 0.2; done
  echo "failed: $*"; tail -n 20 last ./*.log; exit 1
}
admin() { SYNOD_CLUSTER_FILE=admin.pem "$synod" "$@"; }
start() {
  "$synod" server --name "n$1" --cluster-file "n$1.pem" --initial-cluster "$members" --monitor false \
    --listen-client-urls "https://127.0.0.1:${port[$1]}" --listen-http-urls "" \
    --listen-peer-urls "https://127.0.0.1:${port[$1 + 3]}" 2>>"n$1.log" &
  pid[$1]=$!
}
started() { admin job logs steady | grep 'started as'; }
certify() { rm -rf issued; mkdir issued; (cd issued; "$synod" certificate root --hosts 127.0.0.1 --cluster-file "../$1"); mv issued/* .; }

"$synod" cluster-file old.pem; "$synod" cluster-file 3.pem
cat old.pem 3.pem >1.pem; cat 3.pem old.pem >2.pem
for file in admin n0 n1 n2; do cp old.pem $file.pem; done
for n in 0 1 2; do start $n; done
eventually admin put ready yes
certify old.pem
SYNOD_CACERT=ca.pem SYNOD_CERT=root.pem SYNOD_KEY=root.key \
  "$synod" worker --name w --data-dir w --listen "127.0.0.1:${port[6]}" 2>w.log &
pid[3]=$!
eventually admin deploy steady --no-port --command sh -c 'echo "started as $$"; exec sleep 600'
eventually started
before=$(cat last)

for round in 1 2 3; do
  cp $round.pem admin.pem
  for n in 0 1 2; do
    kill "${pid[n]}"; wait "${pid[n]}"
    cp $round.pem n$n.pem; start $n
    eventually admin status --ready --endpoints "127.0.0.1:${port[n]}"
  done
  certify $round.pem
done

eventually started
after=$(cat last)
admin job stop steady
[ "$before" = "$after" ] || { echo "the service was restarted: $before, $after"; cat w.log; exit 1; }
