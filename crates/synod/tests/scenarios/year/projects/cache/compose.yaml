# Redis and Sentinel record a failover in their settings, so each runs with a copy in its volume.
x-redis: &redis
  image: redis:7
  pull_policy: never
  restart: always
  stop_grace_period: 30s
  configs: [redis.conf]
  command:
    - sh
    - -c
    - |
      test -e redis.conf || { cat /redis.conf; echo "$$ROLE"; } >redis.conf
      exec redis-server redis.conf --replica-announce-ip "$$(hostname)"

x-sentinel: &sentinel
  <<: *redis
  configs: [sentinel.conf]
  depends_on: [redis1]
  command:
    - sh
    - -c
    - |
      test -e sentinel.conf || { cat /sentinel.conf; echo "sentinel announce-ip $$(hostname)"; } >sentinel.conf
      exec redis-sentinel sentinel.conf

services:
  redis1: { <<: *redis, hostname: redis1, volumes: ["redis1:/data"] }
  redis2: { <<: *redis, hostname: redis2, volumes: ["redis2:/data"], environment: [ROLE=replicaof redis1 6379] }
  sentinel1: { <<: *sentinel, hostname: sentinel1 }
  sentinel2: { <<: *sentinel, hostname: sentinel2 }
  sentinel3: { <<: *sentinel, hostname: sentinel3 }

  web:
    image: clients:1
    pull_policy: never
    restart: always
    init: true
    command: python3 /front.py redis
    environment:
      RELEASE: ${RELEASE:-1}
    volumes: ["../front.py:/front.py:ro"]
    depends_on: [redis1, redis2]
    x-synod: { hosts: [cache.example] }

configs:
  redis.conf:
    content: |
      protected-mode no
      save 3600 1
      # With the client's 100 keys, a snapshot takes 6 s, as one of millions would, but needs no CPU.
      rdb-key-save-delay 60000
  sentinel.conf:
    content: |
      sentinel resolve-hostnames yes
      sentinel announce-hostnames yes
      sentinel monitor main redis1 6379 2
      sentinel down-after-milliseconds main 60000

volumes:
  redis1:
  redis2:
