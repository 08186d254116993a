#!/bin/sh
# The init process of a user-mode Linux guest, whose root is the host's. It writes only to $FOLDER.
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t cgroup2 groups /sys/fs/cgroup
ip link set lo up
export PATH=$RUNC:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/tmp
cd "$FOLDER" || exit
"$PROGRAM" server --data-dir data --jobs --job-offer cores=1,memory=600MiB --listen-http-urls "" \
  --listen-s3-urls http://127.0.0.1:9000 >log 2>&1 &
export SYNOD_ENDPOINTS=127.0.0.1:2379
i=0; until "$PROGRAM" job nodes 2>/dev/null | grep -q default || [ $i = 100 ]; do i=$((i+1)); sleep 0.2; done
run() { name=$1; shift; "$PROGRAM" job run --name "$name" "$@"; echo "$name ends with $?"; }
{
  "$PROGRAM" job nodes --output json
  run large --memory 100MiB --command sh -c 'python3 -c "bytearray(300 << 20)"; exit $?'
  run small --memory 100MiB --command python3 -c 'bytearray(40 << 20); print("it fits")'
  # A daemon in its own session, whose parent has exited.
  run daemon --command sh -c 'setsid sh -c "sleep 4242 & sleep 4243" >/dev/null 2>&1 & sleep 0.5'
  sleep 1; echo "daemons left: $(pgrep -f 'sleep 424' | wc -l)"
  # A container finds its limit at the root of its cgroup namespace.
  export $("$PROGRAM" object key)
  python3 "$PUSH" http://127.0.0.1:9000 tools:1 "$BUSYBOX"
  run image --image tools:1 --memory 100MiB --command 'read max </sys/fs/cgroup/memory.max; echo "it sees $max"; exit 3'
  # Both tasks compete for the only CPU. Their CPU times are compared over the same interval.
  spin='echo $$ >"$0.pid"; until [ -e "${0%/*}/stop" ]; do :; done'
  run tenth --cores 0.1 --memory 64MiB --command sh -c "$spin" "$FOLDER/tenth" & tenth=$!
  run rest --cores 0.9 --memory 64MiB --command sh -c "$spin" "$FOLDER/rest" & rest=$!
  until [ -s tenth.pid ] && [ -s rest.pid ]; do sleep 0.2; done
  ticks() { awk '{ print $14 + $15 }' "/proc/$(cat "$1.pid")/stat"; }
  a=$(ticks tenth) b=$(ticks rest)
  until [ $(($(ticks tenth) - a + $(ticks rest) - b)) -ge 300 ]; do sleep 1; done
  echo "cpu ticks $(($(ticks tenth) - a)) $(($(ticks rest) - b))"
  touch stop; wait $tenth $rest
} >told 2>&1
sync
echo o >/proc/sysrq-trigger
sleep 10
