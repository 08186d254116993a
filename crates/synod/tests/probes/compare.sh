#!/bin/bash
# compare.sh ADDRESS CLIENT COMPOSE...: runs the probes under Docker Compose and under Synod, and
# fails if an answer differs. Both publish their ports at ADDRESS, which this machine reaches from CLIENT.
set -euo pipefail
address=$1 client=$2 compose=("${@:3}")
cd "$(dirname "$0")"

answers() {
    for service in plain:8001 tuned:8002 piped:8003; do
        curl --silent --show-error --fail --retry 300 --retry-delay 1 --retry-all-errors \
            "$address:${service#*:}"/{answers,cgi-bin/client} 2>/dev/null | sed "s/^/${service%:*} /"
    done
}

"${compose[@]}" up --detach
docker=$(answers)
"${compose[@]}" down
synod deploy compose.yaml --min-healthy-time 0s
synod=$(answers)
synod deploy compose.yaml --down

echo "$synod"
diff --label Docker --label Synod -U0 <(echo "$docker") <(echo "$synod")
# Two engines that fail alike must not pass.
for line in \
    "plain memory-limit: $((512 << 20))" "plain jvm-heap: $((128 << 20))" "plain client: $client" \
    "plain fork-past-limit-fails: 1" "plain instances-by-name: 2" "plain disk-is-readable: no" \
    "tuned is-process-1: no" "tuned zombies: 0" "tuned standard-streams: /dev/pts/ /dev/pts/ /dev/pts/"; do
    grep -qxF "$line" <<<"$synod" || { echo "expected $line"; exit 1; }
done
