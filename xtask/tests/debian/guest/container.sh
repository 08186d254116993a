# shellcheck shell=bash
# A small web server in a container, and the checks of its memory limit.

# Stores the image `web:1`. Its CGI programs show what the container's own processes see.
push_web() {
    mkdir -p web/{bin,www/cgi-bin}
    cp /usr/bin/busybox web/bin
    for program in sh cat dd httpd; do ln -s busybox web/bin/$program; done
    echo 'Hello from a container' >web/www/index.html
    printf '#!/bin/sh\necho; cat /sys/fs/cgroup/memory.max 2>&1\n' >web/www/cgi-bin/limit
    printf '#!/bin/sh\necho; dd if=/dev/zero of=/dev/null bs=500M count=1 2>&1\n' >web/www/cgi-bin/fill
    chmod +x web/www/cgi-bin/*
    tar -cf web.tar -C web .
    jq -n --arg layer "sha256:$(sha256sum <web.tar | cut -d' ' -f1)" '{
        os: "linux", architecture: "amd64", rootfs: {type: "layers", diff_ids: [$layer]},
        config: {Env: ["PATH=/bin"], Cmd: ["sh", "-c", "exec httpd -f -h /www -p $PORT"]}
    }' >web.json
    push web:1 web.json web.tar
}

# unthrottled CGROUP: neither it nor a cgroup above it has a `memory.high`.
unthrottled() {
    local group=$1
    [[ $group == /sys/fs/cgroup/?* ]] || return
    while [ "$group" != /sys/fs/cgroup ]; do
        if grep -Hsvx max "$group/memory.high"; then return 1; fi
        group=${group%/*}
    done
}

# Deploys `web:1` from a Compose file, on port 8000.
check_compose() {
    local group limit=$((512 << 20))
    cat >compose.yaml <<END
name: small
services:
  web:
    image: web:1
    pull_policy: never
    command: [httpd, -f, -h, /www, -p, "80"]
    ports: ["8000:80"]
    mem_limit: 512m
    stop_grace_period: 1s
END
    synod deploy compose.yaml
    check "a Compose service serves a page" prints '^Hello from a container$' get 127.0.0.1:8000
    check "the container reads its limit in memory.max" \
        prints "^$limit\$" get 127.0.0.1:8000/cgi-bin/limit
    check "so does a command of synod job exec" \
        prints "^$limit\$" synod job exec small-web -- cat /sys/fs/cgroup/memory.max

    group=/sys/fs/cgroup$(cut -d: -f3 "/proc/$(pgrep --oldest --full '^httpd .* -p 80$')/cgroup")
    check "no memory.high throttles the container" unthrottled "$group"
    check "the container uses 500 of its 512 MiB" \
        prints '1\+0 records out' get 127.0.0.1:8000/cgi-bin/fill
    check "that memory was charged to the container" \
        test "$(cat "$group/memory.peak")" -ge $((500 << 20))
}
