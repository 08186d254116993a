#!/bin/sh
# A container's main process. Writes what it sees, and serves that as /answers.
exec 3>/dev/shm/partial

# say NAME COMMAND...
say() { echo "$1: $(shift; "$@" 2>&1 | xargs)" >&3; }
can() { if "$@" >/dev/null 2>&1; then echo yes; else echo no; fi; }
status() { grep -E "^($1):" /proc/$$/status; }
cgroup() { (cd /sys/fs/cgroup && cat "$@" 2>/dev/null); }
mounted() { awk -v path="$1" '$2 == path { split($4, options, ","); print $3, options[1] }' /proc/mounts; }
append() { echo '# edited' >>"$1"; }

is_terminal() { for fd in 0 1 2; do readlink /proc/$$/fd/$fd | tr -d '0-9'; done; }
orphans() {
    sh -c 'sleep 0.1 &'
    sleep 1
    cat /proc/[0-9]*/stat | grep -c ' Z '
}
read_disk() { mknod /dev/disk b 254 0 && head -c 1 /dev/disk; }
instances() {
    for number in 1 2; do
        until wget -qO- "probes-peer-$number" 2>/dev/null; do sleep 1; done
    done | sort -u | wc -l
}
heap() { /jvm/bin/java -Xshare:off -XX:+PrintFlagsFinal -version 2>&1 | awk '$2 == "MaxHeapSize" { print $4 }'; }

say memory-limit cgroup memory.max memory/memory.limit_in_bytes
say cpu-limit cgroup cpu.max cpu/cpu.cfs_quota_us
say process-limit cgroup pids.max pids/pids.max
say cgroup-is-root can grep -qx 0::/ /proc/self/cgroup
say cgroup-is-writable can mkdir /sys/fs/cgroup/child
say open-files sh -c 'ulimit -Sn; ulimit -Hn'
say huge-pages status THP_enabled

say name-server grep -oE '^nameserver .*|ndots:.' /etc/resolv.conf
say service-name can nslookup -type=a peer 127.0.0.11
say instances-by-name instances
say own-name can sh -c 'nslookup -type=a "$(hostname)" 127.0.0.11 | grep "$(hostname -i)"'
say hostname-file can test "$(cat /etc/hostname)" = "$HOSTNAME"
say hosts-file-is-writable can append /etc/hosts
say network-sysctls cat /proc/sys/net/ipv4/ip_unprivileged_port_start /proc/sys/net/ipv4/ping_group_range

say is-process-1 can test $$ = 1
say process-1 cat /proc/1/comm
say zombies orphans
say blocked-and-ignored-signals grep -E '^Sig(Blk|Ign)' /proc/self/status
say standard-streams is_terminal
say terminal-type printenv TERM

say user id
say home printenv HOME
say umask umask
say privileges status 'CapEff|CapBnd|NoNewPrivs|Seccomp'

say devices ls /dev
say disk-is-readable can read_disk
say shared-memory stat -f -c '%b %S %T' /dev/shm
say shared-memory-mode stat -c %a /dev/shm
say root-is-writable can touch /tmp/file
say sysfs mounted /sys
say kernel-settings mounted /proc/sys
say may-mount can mount -t tmpfs none /tmp
say container-marker can test -e /.dockerenv
[ -n "$SKIP_JVM" ] || say jvm-heap heap

# Last, because the processes fill the limit until they end.
sh -c 'for _ in $(seq 70); do sleep 3 & done' >/dev/null 2>&1
echo "fork-past-limit-fails: $(($? != 0))" >&3
sleep 4

mv /dev/shm/partial /dev/shm/answers
exec httpd -f -p 0.0.0.0:80 -h /www
