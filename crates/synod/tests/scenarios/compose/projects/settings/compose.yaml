# A container that reports how it was set up.
services:
  probe:
    image: 127.0.0.1:5000/busybox:1
    entrypoint: [sh, -c]
    command: ["exec httpd -f -p 80 -h /www"]
    hostname: probe
    working_dir: /www
    stop_signal: SIGKILL
    read_only: true
    tmpfs: ["/scratch:size=2m,mode=1777"]
    shm_size: 3m
    cap_drop: [ALL]
    cap_add: [DAC_OVERRIDE, NET_ADMIN]
    security_opt: ["no-new-privileges:true"]
    group_add: [postgres, "99"]
    ulimits: { nofile: { soft: 500, hard: 600 } }
    sysctls: { net.core.somaxconn: 77 }
    extra_hosts: ["printer:192.0.2.7"]
    ports: ["8003:80"]
    volumes:
      - ./answer.sh:/www/cgi-bin/answer:ro
      - ./seed:/seed
      - etc:/usr/share/defaults
      - empty:/usr/share/other:nocopy
    configs: [{ source: greeting, target: /greeting }]
    depends_on: { prepare: { condition: service_completed_successfully } }
    deploy: { placement: { constraints: [node.hostname == n1] } }
    x-synod: { hosts: [settings.example] }
  prepare:
    image: 127.0.0.1:5000/busybox:1
    command: grep -q planted /seed/file
    # It shares the probe's volume, so only the second mount makes it run again.
    volumes: ["./seed:/seed:ro", "./greeting.txt:/greeting:ro"]
  nightly:
    image: 127.0.0.1:5000/busybox:1
    command: "true"
    x-synod: { schedule: "0 3 1 1 *", time_zone: Europe/Berlin }
  dns:
    image: 127.0.0.1:5000/dns:1
    command: dns -defaultIPv4=192.0.2.9 -dns01=:53 -http01= -https01= -tlsalpn01=
    stop_signal: SIGKILL
    ports: ["8053:53/udp"]
    deploy: { placement: { constraints: [node.hostname == n1] } }
volumes: { etc: , empty: }
configs:
  greeting: { file: greeting.txt }
