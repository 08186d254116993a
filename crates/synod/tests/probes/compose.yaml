# Each published service answers with what `probe.sh` sees in its container.
name: probes

x-service: &service
  image: probes:1
  pull_policy: never
  stop_grace_period: 1s

x-probe: &probe
  <<: *service
  depends_on: [peer]
  cpus: 0.5
  mem_limit: 512m
  pids_limit: 60
  ulimits: { nofile: { soft: 2048, hard: 4096 } }

services:
  plain:
    <<: *probe
    ports: ["8001:80"]

  tuned:
    <<: *probe
    ports: ["8002:80"]
    cap_drop: [ALL]
    group_add: ["44"]
    hostname: tuned-host
    init: true
    mem_limit: 256m
    read_only: true
    security_opt: ["no-new-privileges:true"]
    shm_size: 16m
    tty: true
    user: app

  piped:
    <<: *probe
    ports: ["8003:80"]
    stdin_open: true
    environment: { SKIP_JVM: "1" }

  peer:
    <<: *service
    command: [sh, -c, "hostname >/dev/shm/index.html; exec httpd -f -h /dev/shm"]
    deploy: { replicas: 2 }
