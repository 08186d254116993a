# shellcheck shell=bash
# The package's units run a node and a container worker.
. /mnt/guest/container.sh

start_units
push_web
check_compose

server=$(pgrep --oldest --exact httpd)
check "the container is in the worker's cgroup" \
    prints '^0::/system.slice/synod-container-worker.service/' cat "/proc/$server/cgroup"
check "the worker restarts" systemctl restart synod-container-worker
eventually takes_jobs 1
check "the container still serves" eventually prints '^Hello' get 127.0.0.1:8000
check "it is the same process" prints "^$server\$" pgrep --oldest --exact httpd
