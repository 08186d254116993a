# Everything that combines files. It is only read, never run.
include: [parts/compose.yaml]
x-common: &common
  restart: always
  environment: [SHARED=1, "PRICE=$$5"]
services:
  web:
    <<: *common
    extends: { file: base/services.yaml, service: program }
    build: { context: ., target: run, args: [MODE=fast, FROM_DOTENV] }
    entrypoint: sh -c 'exec "$$@"' --
    ports: ["80:80", "53:53/udp", "127.0.0.1:81:81", "90-91:190-191"]
    volumes:
      - ./old:/etc/app:ro
      - /cache
      - data:/data:nocopy
      - { type: tmpfs, target: /scratch, tmpfs: { size: 1m, mode: 0755 } }
    tmpfs: /run
    cap_add: [NET_ADMIN]
    secrets: [password, { source: token, target: other, mode: 0400, uid: "5" }]
    configs: [{ source: greeting, target: /etc/greeting }]
    extra_hosts: { printer: 192.0.2.7 }
    ulimits: { nofile: 1024, nproc: { soft: 100, hard: 200 } }
    networks: { front: { aliases: [www] }, back: }
    depends_on: [cache]
  worker:
    extends: web
    ports: !reset []
    volumes: !override []
    command: [work]
    deploy: { replicas: 2, placement: { constraints: ["node.labels.zone == a"] } }
volumes: { data: }
networks: { front: , back: { internal: true } }
secrets:
  password: { file: password.txt }
  token: { environment: FROM_DOTENV }
configs:
  greeting: { content: "hello ${FROM_DOTENV}" }
