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
      - { source: patroni-standby, target: /etc/patroni/standby.py }
    volumes: ["db-replicas:/var/lib/postgresql/data"]
    shm_size: 256m
    stop_signal: SIGTERM
    stop_grace_period: 2m
    healthcheck:
      # Passes on the primary, and on a standby that has caught up with it.
      test: curl --fail --silent "http://127.0.0.1:8008/readiness?lag=16MB" || python3 /etc/patroni/standby.py
      interval: 5s
      timeout: 5s
      retries: 8
      # A new standby first copies the whole database.
      start_period: 1h
      start_interval: 2s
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
          # The WAL for a standby that is away is limited by its size, and not by this time.
          member_slots_ttl: 365d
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
  patroni-standby:
    content: |
      """Says why a standby is unhealthy, and has it copied anew if the WAL that it needs is gone."""
      import base64, glob, http.client, json, os, struct, sys
      import psycopg2

      env = os.environ
      sys.excepthook = lambda kind, error, trace: print(f"the replica is not ready: {error}")

      def patroni(method, path, body=None):
          login = base64.b64encode(f"patroni:{env['POSTGRES_PASSWORD']}".encode()).decode()
          connection = http.client.HTTPConnection("127.0.0.1", 8008, timeout=3)
          connection.request(method, path, body, {"Authorization": f"Basic {login}"})
          return connection.getresponse().read().decode()

      def first_position(segment):
          # The name of a recycled segment is ahead of its contents.
          with open(segment, "rb") as file:
              return struct.unpack("8xQ", file.read(16))[0]

      members = json.loads(patroni("GET", "/cluster"))["members"]
      primary = next((one for one in members if one["role"] == "leader"), None)
      own = json.loads(patroni("GET", "/patroni"))
      state = own.get("replication_state", own["state"])
      if not primary:
          sys.exit("the database has no primary")
      if state == "streaming":
          sys.exit("the standby is more than 16 MB of WAL behind the primary")
      if state in ("starting", "running") and not own.get("pause"):
          cursor = psycopg2.connect(host=primary["host"], password=env["POSTGRES_PASSWORD"], connect_timeout=3).cursor()
          cursor.execute("""SELECT min(substr(name, 9)), max(size) FROM pg_ls_waldir()
                            WHERE length(name) = 24 AND NOT pg_is_in_recovery()""")
          oldest, size = cursor.fetchone()
          newest = max(map(first_position, glob.glob(f"{env['PGDATA']}/pg_wal/{'[0-9A-F]' * 24}")))
          if oldest and newest < (int(oldest[:8], 16) << 32) + int(oldest[8:], 16) * size:
              answer = patroni("POST", "/reinitialize", json.dumps({"force": state == "starting", "from_leader": True}))
              sys.exit(f"the primary no longer has the WAL that the standby needs: {answer}")
      sys.exit(f"the standby does not replicate, and is {state}")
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
