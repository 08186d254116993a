# PostgreSQL on three machines, which Patroni keeps running when one of them fails.
#
# Copy this file next to your Compose file, and put `include: [postgres.yaml]` in the place of your
# service `db`. Applications connect to db:5432 as before. Set POSTGRES_PASSWORD in `.env`, and also
# POSTGRES_USER and POSTGRES_DB if they are not `postgres`.

services:
  db:
    image: ${COMPOSE_PROJECT_NAME}/postgres-patroni:17
    build:
      context: .
      dockerfile_inline: |
        FROM postgres:17
        RUN apt-get update \
         && apt-get install --yes --no-install-recommends curl python3-venv \
         && rm -rf /var/lib/apt/lists/* \
         && python3 -m venv /opt/patroni \
         && /opt/patroni/bin/pip install --no-cache-dir "patroni[etcd3]==4.1.5" psycopg2-binary==2.9.13
        ENV PATH=/opt/patroni/bin:$$PATH
    entrypoint: []
    command: [sh, /etc/patroni/start.sh]
    environment:
      POSTGRES_USER: &user ${POSTGRES_USER:-postgres}
      POSTGRES_PASSWORD: &password ${POSTGRES_PASSWORD:?the password of the database}
      POSTGRES_DB: &database ${POSTGRES_DB:-${POSTGRES_USER:-postgres}}
      # Patroni renames its data directory, which therefore cannot be the mount point.
      PGDATA: /var/lib/postgresql/data/pgdata
      # For `synod exec db psql`.
      PGUSER: *user
      PGDATABASE: *database
      PATRONICTL_CONFIG_FILE: /run/postgresql/patroni.yaml
    configs:
      - { source: patroni-start, target: /etc/patroni/start.sh }
      - { source: patroni-settings, target: /etc/patroni/settings.yaml }
    volumes: ["db-replicas:/var/lib/postgresql/data"]
    shm_size: 256m
    stop_signal: SIGTERM
    stop_grace_period: 2m
    healthcheck:
      # Passes on the primary, and on a standby that has caught up with it.
      test: [CMD, curl, --fail, --silent, --show-error, "http://127.0.0.1:8008/readiness?lag=16MB"]
      interval: 5s
      timeout: 5s
      retries: 8
      # A new standby first copies the whole database.
      start_period: 1h
    deploy:
      replicas: 3
    x-synod:
      volume_per_replica: true
      etcd: true
      primary_check: { port: 8008, path: /primary, interval: 500ms }

configs:
  patroni-settings:
    content: |
      bootstrap:
        # These settings are read once. To change them later: synod exec db patronictl edit-config
        dcs:
          # A lost primary is replaced after `ttl` seconds. Patroni allows no less than 20.
          ttl: 20
          loop_wait: 1
          retry_timeout: 9
          # A commit waits for one standby, and only a standby with all commits is promoted.
          synchronous_mode: quorum
          synchronous_mode_strict: true
          # While Synod has no quorum, the primary stays if it reaches both standbys.
          failsafe_mode: true
          postgresql:
            use_pg_rewind: true
            # The primary has every acknowledged commit, so a standby's files can be replaced.
            remove_data_directory_on_rewind_failure: true
            parameters:
              # A standby that is down must not fill the primary's disk.
              max_slot_wal_keep_size: 10GB
              wal_keep_size: 512MB
              wal_receiver_timeout: 10s
              wal_retrieve_retry_interval: 500ms
        initdb: [data-checksums, { encoding: UTF8 }]
        post_bootstrap: sh /etc/patroni/start.sh create-database
      postgresql:
        listen: 0.0.0.0:5432
        pgpass: /run/postgresql/pgpass
        use_unix_socket: true
        use_unix_socket_repl: true
        basebackup: [{ checkpoint: fast }]
        pg_hba:
          - local all all trust
          - local replication all trust
          - host all all 127.0.0.1/32 trust
          - host all all all scram-sha-256
          - host replication replicator all scram-sha-256
      restapi:
        listen: 0.0.0.0:8008
      log:
        deduplicate_heartbeat_logs: true
  patroni-start:
    content: |
      set -eu
      if [ "$${1:-}" = create-database ]; then
          echo "SELECT format('CREATE DATABASE %I', :'name')
                WHERE NOT EXISTS (SELECT FROM pg_database WHERE datname = :'name') \gexec" |
              psql --set ON_ERROR_STOP=1 --set name="$$POSTGRES_DB" "$$2"
          exit
      fi
      mkdir -p /run/postgresql
      # `patronictl` reads the same file, so what differs between clusters is added here.
      (umask 077 && python3 - >"$$PATRONICTL_CONFIG_FILE") <<'END'
      import os, yaml
      env, config = os.environ, yaml.safe_load(open("/etc/patroni/settings.yaml"))
      name, password = env["SYNOD_INSTANCE"], env["POSTGRES_PASSWORD"]
      config.update(scope="db", name=name, namespace=env["SYNOD_ETCD_PREFIX"])
      config["etcd3"] = {"hosts": env["SYNOD_ETCD_ENDPOINTS"], "use_proxies": True}
      config["restapi"]["connect_address"] = f"{name}:8008"
      config["restapi"]["authentication"] = {"username": "patroni", "password": password}
      config["postgresql"].update(connect_address=f"{name}:5432", data_dir=env["PGDATA"])
      config["postgresql"]["authentication"] = {
          "superuser": {"username": env["POSTGRES_USER"], "password": password},
          "replication": {"username": "replicator", "password": password},
      }
      print(yaml.safe_dump(config))
      END
      chown postgres:postgres /var/lib/postgresql/data /run/postgresql "$$PATRONICTL_CONFIG_FILE"
      exec /usr/bin/setpriv --reuid postgres --regid postgres --init-groups \
          python3 -m patroni "$$PATRONICTL_CONFIG_FILE"

volumes:
  db-replicas:
