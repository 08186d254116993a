# shellcheck shell=bash
# Root runs `synod up --jobs` in a login shell, whose cgroup holds other processes.
. /mnt/guest/container.sh

start_from_shell
push_web
synod deploy plain --image web:1
check "a service of --image serves a page" \
    eventually prints '^Hello from a container$' get 127.0.0.1:8080/plain/
check_compose
