# PostgreSQL on three machines, which Patroni keeps running when one of them fails.
#
# Copy this file next to your Compose file, and put `include: [postgres.yaml]` in the place of your
# service `db`. Applications connect to db:5432 as before. Set POSTGRES_PASSWORD in `.env`, and also
# POSTGRES_USER and POSTGRES_DB if they are not `postgres`. POSTGRES_INITDB_ARGS chooses the sort order.
#
# If `db` has data already, follow "Move existing data in" in docs/guides/databases.md.
#
# If the cluster has scheduled backups, pgBackRest archives the WAL there, and
# `synod volume restore --time` returns to any moment.
#
# For another major version, set POSTGRES_MAJOR in `.env`, and run `synod deploy --upgrade-database`.

services:
  db:
    image: ${COMPOSE_PROJECT_NAME}/postgres-patroni:${POSTGRES_MAJOR:-17}
    # Anyone may own this name at Docker Hub.
    pull_policy: build
    build:
      context: .
      # Debian's release fixes the version of glibc, by whose sort order the indexes are built.
      # It also keeps this pgBackRest, whereas PostgreSQL's own repository drops old versions.
      dockerfile_inline: |
        FROM docker.io/library/postgres:${POSTGRES_MAJOR:-17}-trixie
        RUN apt-get update \
         && apt-get install --yes --no-install-recommends curl openssl "pgbackrest=2.55.1-*" python3-venv \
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
      POSTGRES_INITDB_ARGS: ${POSTGRES_INITDB_ARGS:-}
      # Patroni renames its data directory, which therefore cannot be the mount point.
      PGDATA: /var/lib/postgresql/data/pgdata
      # For `synod exec db psql`.
      PGUSER: *user
      PGDATABASE: *database
      PATRONICTL_CONFIG_FILE: /run/postgresql/patroni.yaml
      # How far back a restore can go, and how much WAL may wait for a stalled archive.
      ARCHIVE_DAYS: ${POSTGRES_ARCHIVE_DAYS:-7}
      ARCHIVE_QUEUE_MB: ${POSTGRES_ARCHIVE_QUEUE_MB:-4096}
      # The version of glibc to which existing data may move.
      ACCEPT_GLIBC: ${POSTGRES_ACCEPT_GLIBC:-}
      PGBACKREST_CONFIG: /run/postgresql/pgbackrest.conf
      PGBACKREST_STANZA: db
    configs:
      - { source: patroni-start, target: /etc/patroni/start.sh }
      - { source: patroni-settings, target: /etc/patroni/settings.yaml }
      - { source: patroni-configure, target: /etc/patroni/configure.py }
      - { source: patroni-run, target: /etc/patroni/run.py }
      - { source: patroni-standby, target: /etc/patroni/standby.py }
      - { source: patroni-collation, target: /etc/patroni/collation.py }
      # Synod recognises a database with an archive by this path.
      - { source: patroni-archive, target: /etc/patroni/pgbackrest.py }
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
        parameters:
          archive_mode: always
          archive_command: python3 /etc/patroni/pgbackrest.py push %p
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
  patroni-configure:
    content: |
      """Prints the settings with what differs between clusters, for Patroni and `patronictl`."""
      import os, shlex, yaml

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

      # Patroni takes only the long options of initdb, each with its value.
      options: list[str] = []
      for word in shlex.split(env.get("POSTGRES_INITDB_ARGS", "")):
          word = {"-E": "--encoding", "-k": "--data-checksums"}.get(word, word)
          if word.startswith("--"):
              options.append(word[2:])
          elif options and "=" not in options[-1] and not word.startswith("-"):
              options[-1] += f"={word}"
          else:
              raise SystemExit(f"POSTGRES_INITDB_ARGS: write {word} as --NAME=VALUE")
      for name, has_value, value in (option.partition("=") for option in options):
          config["bootstrap"]["initdb"].append({name: value} if has_value else name)
      print(yaml.safe_dump(config))
  patroni-run:
    content: |
      """Runs Patroni, and keeps its strict mode strict while there is no standby."""
      import subprocess, sys
      from collections.abc import Collection
      from patroni import global_config
      from patroni.__main__ import main
      from patroni.postgresql.sync import SyncHandler

      set_standbys = SyncHandler.set_synchronous_standby_names

      def require_standby(handler: SyncHandler, sync: Collection[str], num: int | None = None) -> None:
          # Patroni 4.1.5 asks for `None` standbys in a new database, and for 0 when a lone primary restarts.
          # In both cases, PostgreSQL would acknowledge commits that only one machine has.
          if global_config.is_quorum_commit_mode and (num == 0 or "*" in sync):
              num = num or global_config.min_synchronous_nodes
          set_standbys(handler, sync, num)

      SyncHandler.set_synchronous_standby_names = require_standby
      if __name__ == "__main__":
          try:
              main()
          finally:
              # A stalled archive must not hold up the stop.
              subprocess.call(["timeout", "15", sys.executable, "/etc/patroni/pgbackrest.py", "report-shutdown"])
  patroni-standby:
    content: |
      """Says why a standby is unhealthy, and has it copied anew if the WAL that it needs is gone."""
      import base64, glob, http.client, json, os, struct, sys
      import psycopg2

      env = os.environ
      sys.excepthook = lambda kind, error, trace: print(f"the replica is not ready: {error}")

      def patroni(method: str, path: str, body: str | None = None) -> str:
          login = base64.b64encode(f"patroni:{env['POSTGRES_PASSWORD']}".encode()).decode()
          connection = http.client.HTTPConnection("127.0.0.1", 8008, timeout=3)
          connection.request(method, path, body, {"Authorization": f"Basic {login}"})
          return connection.getresponse().read().decode()

      def first_position(segment: str) -> int:
          # The name of a recycled segment is ahead of its contents.
          with open(segment, "rb") as file:
              return int(struct.unpack("8xQ", file.read(16))[0])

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
  patroni-collation:
    content: |
      """Refuses data that another glibc has sorted. PostgreSQL only warns, while its indexes may miss rows."""
      import os, platform, re, struct, sys
      from pathlib import Path

      PG_DATABASE = 1262
      shared = Path(os.environ["PGDATA"], "global")
      own = platform.libc_ver()[1]

      # A base backup writes pg_control last.
      if own == os.environ["ACCEPT_GLIBC"] or not (shared / "pg_control").exists():
          sys.exit()

      # A server that could be asked could also be promoted, so read `datcollversion` from the catalog's file.
      # The byte 0x0b precedes a text of four characters. The locale C has no version.
      files = dict(struct.iter_unpack("II", (shared / "pg_filenode.map").read_bytes()[8:504]))
      catalog = (shared / str(files[PG_DATABASE])).read_bytes().decode("latin-1")
      recorded = re.findall(r"\x0b(2\.\d\d)", catalog)

      if recorded and own not in recorded:
          sys.exit(f"FATAL: the data was sorted by glibc {max(recorded)}, but this image has {own}. Keep the previous base image, "
                   f"or set POSTGRES_ACCEPT_GLIBC={own} and reindex: see docs/reference/volumes.md#change-the-base-image")
  patroni-start:
    content: |
      set -eu
      if [ "$${1:-}" = create-database ]; then
          echo "SELECT format('CREATE DATABASE %I', :'name')
                WHERE NOT EXISTS (SELECT FROM pg_database WHERE datname = :'name') \gexec" |
              psql --set ON_ERROR_STOP=1 --set name="$$POSTGRES_DB" "$$2"
          exit
      fi
      as_postgres="/usr/bin/setpriv --reuid postgres --regid postgres --init-groups"
      mkdir -p /run/postgresql
      chown postgres:postgres /var/lib/postgresql/data /run/postgresql
      [ ! -d /var/lib/postgresql/data/replay ] || chown -R postgres:postgres /var/lib/postgresql/data/replay
      if ! $$as_postgres python3 /etc/patroni/pgbackrest.py replay; then
          # This code tells Synod that the restored data has never served a client.
          [ ! -e /var/lib/postgresql/data/replay/request.json ] || exit 65
          exit 1
      fi
      $$as_postgres python3 /etc/patroni/collation.py
      if [ "$${1:-}" = copy ]; then
          exec $$as_postgres postgres --archive_mode=off --synchronous_standby_names= --max_logical_replication_workers=0
      fi
      (umask 077 && python3 /etc/patroni/configure.py >"$$PATRONICTL_CONFIG_FILE")
      chown postgres:postgres "$$PATRONICTL_CONFIG_FILE"
      while :; do $$as_postgres python3 /etc/patroni/pgbackrest.py report && break; sleep 5; done &
      exec $$as_postgres python3 /etc/patroni/run.py "$$PATRONICTL_CONFIG_FILE"
  patroni-archive:
    content: |
      """Runs pgBackRest, which archives the WAL in the target of Synod's backups, and replays it after a restore."""
      import base64, collections, json, os, shutil, subprocess, sys, time
      from collections.abc import Callable
      from datetime import datetime, timedelta, timezone
      from pathlib import Path
      from typing import Any

      env = os.environ
      DATA, RUN = Path(env["PGDATA"]), Path("/run/postgresql")
      CONFIG, OFF, BROKEN = Path(env["PGBACKREST_CONFIG"]), RUN / "archive.off", RUN / "archive.broken"
      REPLAY, REACHED = DATA.parent / "replay", DATA.parent / "reached"
      NODES = collections.deque(env.get("SYNOD_ETCD_ENDPOINTS", "").split(","))
      INTERVAL = 60
      # A segment is ended after this many intervals, or when its WAL no longer fits into one message.
      SEGMENT_INTERVALS = 60
      TAIL_BYTES_MAX = 1_000_000
      SEGMENT_HEADER_BYTES = 40
      PAGE_HEADER_BYTES = 24
      # pgBackRest's exit codes for a repository that lacks one of its two info files, and for conflicting WAL.
      INCOMPLETE, CONFLICT = (40, 55), 45
      # Synod's status for a series whose catalog is damaged.
      RUINED = 410
      # Synod encrypts the files, and knows the caller by its connection.
      SETTINGS = """[global]
      repo1-type=s3
      repo1-path=/{path}
      repo1-s3-bucket=synod-archive
      repo1-s3-endpoint=127.0.0.1:{port}
      repo1-s3-uri-style=path
      repo1-s3-region=unused
      repo1-s3-key=unused
      repo1-s3-key-secret=unused
      repo1-storage-verify-tls=n
      repo1-storage-upload-chunk-size=20MiB
      repo1-bundle=y
      repo1-retention-full-type=time
      repo1-retention-full={days}
      archive-mode-check=n
      archive-timeout=600
      compress-type=zst
      log-level-file=off
      resume=n
      start-fast=y
      [db]
      pg1-path={data}
      pg1-socket-path=/run/postgresql
      """

      def log(text: object) -> None:
          print(f"archive: {text}", file=sys.stderr, flush=True)

      def sql(query: str, *values: str) -> Any:
          import contextlib, psycopg2
          with contextlib.closing(psycopg2.connect(host=RUN, dbname="postgres", connect_timeout=10)) as connection:
              connection.autocommit = True
              cursor = connection.cursor()
              cursor.execute(query, values or None)
              return cursor.description and cursor.fetchone()

      def is_running() -> bool:
          # The file outlasts a crash.
          try:
              text = (DATA / "postmaster.pid").read_text()
              return "stopping" not in text and Path(f"/proc/{text.split()[0]}/comm").read_text() == "postgres\n"
          except (OSError, IndexError):
              return False

      def is_standby() -> bool:
          return (DATA / "standby.signal").exists()

      def is_full() -> bool:
          waiting = (DATA / "pg_wal" / one.stem for one in DATA.glob("pg_wal/archive_status/*.ready"))
          size = sum(one.stat().st_size for one in waiting if one.exists())
          return size > min(int(env["ARCHIVE_QUEUE_MB"]) << 20, shutil.disk_usage(DATA).free / 4)

      def push(file: str) -> None:
          """Archives a file. A full queue and a shutdown cannot wait for a request that hangs."""
          child, deadline, failed = None, time.monotonic() + 600, RUN / "archive.failed"
          settings = ""
          # Before a crash recovery, Patroni tries each waiting file in turn.
          if not is_running() and failed.exists() and time.time() - failed.stat().st_mtime < 60:
              sys.exit(1)
          try:
              while not OFF.exists():
                  if is_full():
                      return log(f"dropped {file}, because too much WAL waits for the archive")
                  # pgBackRest would try a damaged series for minutes, while the next one's base backup waits for this file.
                  if child and CONFIG.read_text() != settings:
                      child.kill()
                      child.wait()
                      child = None
                  # Standbys archive what a lost primary has not. Usually they find that it is done.
                  if not child and CONFIG.exists() and not (is_standby() and abs(time.time() - os.path.getmtime(file)) < 3):
                      settings = CONFIG.read_text()
                      child = subprocess.Popen(["pgbackrest", "archive-push", "--log-level-console=error", file])
                  if not child:
                      time.sleep(1)
                  try:
                      status = child.wait(1) if child else None
                  except subprocess.TimeoutExpired:
                      status = None
                  if status == CONFLICT and is_running() and not is_standby():
                      BROKEN.touch()
                  if status in (0, CONFLICT):
                      return
                  if status:
                      child = None
                      time.sleep(2)
                  if not is_running():
                      deadline = min(deadline, time.monotonic() + 2)
                  if time.monotonic() > deadline:
                      failed.touch()
                      sys.exit(1)
          finally:
              if child:
                  child.kill()

      def request(method: str, path: str, body: str | bytes, timeout: int = 0) -> tuple[Any, bytes]:
          import contextlib, http.client
          timeout = timeout or (120 if method == "PUT" else 30)
          with contextlib.closing(http.client.HTTPConnection(NODES[0], timeout=timeout)) as node:
              # Without this header, a node of the previous version overwrites files.
              node.request(method, path, body, {"Synod-Append-Only": "1"})
              response = node.getresponse()
              return response, response.read()

      def post(path: str, message: object) -> Any:
          response, body = request("POST", path, json.dumps(message))
          if response.status == RUINED:
              BROKEN.touch()
          if response.status != 200:
              raise OSError(response.status, body.decode())
          return json.loads(body)

      def serve_https() -> int:
          """Passes requests on to Synod, because pgBackRest before 2.58 insists on HTTPS. Returns the port."""
          import http.server, ssl, threading

          class Handler(http.server.BaseHTTPRequestHandler):
              protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

              def forward(self) -> None:
                  response, body = request(self.command, self.path, self.rfile.read(int(self.headers["Content-Length"] or 0)))
                  self.send_response_only(response.status)
                  for name in {"content-length", "etag", "last-modified"} & set(response.headers):
                      self.send_header(name, response.headers[name])
                  self.end_headers()
                  self.wfile.write(body)

              do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = forward

          class Server(http.server.ThreadingHTTPServer):
              def handle_error(self, request: object, client_address: object) -> None:
                  """pgBackRest reports a request that has failed."""

          create = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost -keyout tls.key -out tls.crt"
          subprocess.run(create.split(), cwd=RUN, check=True, capture_output=True)
          context, server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), Server(("127.0.0.1", 0), Handler)
          context.load_cert_chain(RUN / "tls.crt", RUN / "tls.key")
          server.socket = context.wrap_socket(server.socket, server_side=True)
          threading.Thread(target=server.serve_forever, daemon=True).start()
          return server.server_port

      def enroll(path: str) -> bool:
          """Finds a node with the backup settings. Returns false if each says that it archives nothing."""
          failure = None
          for _ in range(len(NODES)):
              try:
                  post(f"/synod-archive/{path}/?enroll", None)
                  return True
              except OSError as error:
                  failure = failure if error.errno in (404, 405) else error
                  NODES.rotate(-1)
          if failure:
              raise failure
          return False

      def read_tail(anchor: dict[str, int]) -> tuple[int, bytes] | None:
          """Returns the end of the WAL, and its segment with zeros from there on, if that segment follows the anchor's."""
          size = anchor["segment_bytes"]
          name, lsn, page = sql("""SELECT pg_walfile_name(lsn), (lsn - '0/0')::bigint, current_setting('wal_block_size')::int
                                   FROM pg_current_wal_insert_lsn() lsn""")
          if int(name[:8], 16) != anchor["timeline"] or lsn // size != (anchor["lsn"] - 1) // size + 1:
              return None

          # The next record will follow its page's header, but the last one ends before it.
          if lsn % size == SEGMENT_HEADER_BYTES:
              return anchor["lsn"], b""
          if lsn % page == PAGE_HEADER_BYTES:
              lsn -= PAGE_HEADER_BYTES

          # Asynchronous commits may still be in memory.
          for _ in range(10):
              if sql("SELECT pg_current_wal_flush_lsn() - '0/0'")[0] >= lsn:
                  with open(DATA / "pg_wal" / name, "rb") as segment:
                      content = segment.read(lsn % size)
                  # A segment is renamed before it is recycled.
                  return (lsn, content.ljust(size, b"\0")) if os.path.exists(segment.name) else None
              time.sleep(0.5)
          return None

      def push_torn_segment(timeline: str, size: int) -> None:
          """If a primary is lost while it sends the padding of a segment, its successor does not queue that segment."""
          history = DATA / f"pg_wal/{timeline}.history"
          if not history.exists():
              return

          parent, fork, *_ = history.read_text().strip().splitlines()[-1].split()
          high, low = (int(half, 16) for half in fork.split("/"))
          last = (high << 32) + low - 1
          name = f"{int(parent):08X}{last >> 32:08X}{last % (1 << 32) // size:08X}"
          if low % size or not (DATA / "pg_wal" / name).exists() or any(DATA.glob(f"pg_wal/archive_status/{name}.*")):
              return

          # The lost primary may have archived it, with other padding.
          command = ["timeout", "15", "pgbackrest", "archive-push", "--log-level-console=error", f"pg_wal/{name}"]
          if subprocess.call(command, cwd=DATA) in (0, CONFLICT):
              (DATA / f"pg_wal/archive_status/{name}.done").touch()

      def back_up(kind: str) -> None:
          status = subprocess.call(["pgbackrest", "stanza-create"])
          if status in INCOMPLETE:
              BROKEN.touch()
          os.nice(10)
          sys.exit(status or os.execvp("pgbackrest", ["pgbackrest", "backup", f"--type={kind}"]))

      class Reporter:
          """On the primary: gets the latest commits archived, tells Synod how far they reach, and starts the base backups that Synod asks for."""

          def __init__(self) -> None:
              self.path = self.reported = ""
              self.port, self.retry_at, self.failures = 0, 0.0, 0
              self.backup: subprocess.Popen[bytes] | None = None
              self.snapshot: str | None = None
              self.position = ("", 0, 0)
              self.anchor: dict[str, int] | None = None
              self.is_answered = self.has_base = False
              self.marks: collections.deque[tuple[Path, dict[str, int]]] = collections.deque(maxlen=10_000)

          def configure(self) -> None:
              # Every restore rewrites this key, so that other data never continues an archive.
              key = base64.b64encode(f"{env['SYNOD_ETCD_PREFIX']}db/initialize".encode()).decode()
              if BROKEN.exists():
                  log("starting a new series, because the archive cannot be continued")
                  post("/v3/kv/put", {"key": key, "ignore_value": True})
                  BROKEN.unlink()
              [pair] = post("/v3/kv/range", {"key": key}).get("kvs", [{}])
              system = base64.b64decode(pair.get("value", "")).decode()
              path = f"{env['SYNOD_INSTANCE'].rpartition('-')[0]}/{pair.get('mod_revision')}-{system}"
              if not enroll(path):
                  if not self.path:
                      OFF.touch()
                  return
              if system and path != self.path:
                  self.port = self.port or serve_https()
                  draft = RUN / "archive.draft"
                  draft.write_text(SETTINGS.format(path=path, port=self.port, days=env["ARCHIVE_DAYS"], data=DATA))
                  draft.rename(CONFIG)
                  OFF.unlink(missing_ok=True)
                  self.path = path
                  self.anchor = None
                  self.begin_series()

          def begin_series(self) -> None:
              """No commit of a new series can be restored without its base backup, so the old series must not delay that."""
              if self.backup:
                  self.backup.terminate()
                  self.backup.wait()
                  self.backup = None
              # If one series after the other breaks, the backoff goes on.
              if self.has_base:
                  self.retry_at, self.failures = 0.0, 0
              self.has_base = False

          def extend(self, anchor: dict[str, int]) -> bool:
              """Archives the WAL since the last report without ending its segment, which would send 16 MB to each standby."""
              import gzip, hashlib
              now, snapshot, name = sql("SELECT now(), pg_current_snapshot()::text, pg_walfile_name(pg_current_wal_lsn())")
              time_ms = int(now.timestamp() * 1000)
              # Another primary may have come and gone since the last step, and has then replaced the anchor.
              if int(name[:8], 16) != anchor["timeline"]:
                  self.snapshot = None
                  return False
              if time_ms - anchor["time_ms"] >= SEGMENT_INTERVALS * INTERVAL * 1000:
                  return False

              tail = (anchor["lsn"], b"") if snapshot == self.snapshot else read_tail(anchor)
              if not tail:
                  return False
              lsn, segment = tail
              content = segment and gzip.compress(segment, compresslevel=6)
              if len(content) > TAIL_BYTES_MAX:
                  return False

              head = dict(anchor=anchor, mark=dict(anchor, time_ms=time_ms, lsn=lsn), checksum=hashlib.sha1(segment).hexdigest())
              response, _ = request("POST", f"/synod-archive/{self.path}/?tail", json.dumps(head).encode() + b"\n" + content, timeout=15)
              return bool(response.status == 200)

          def mark(self) -> dict[str, int] | None:
              """Returns the latest mark whose segment has left the queue."""
              now, snapshot = sql("SELECT now(), pg_current_snapshot()::text")
              # While no transaction ends, the last position holds for later times too.
              if snapshot != self.snapshot:
                  self.position = sql("""SELECT pg_walfile_name(lsn - 1), (lsn - '0/0')::bigint,
                                         pg_size_bytes(current_setting('wal_segment_size')) FROM pg_switch_wal() lsn""")
                  self.snapshot = snapshot
              name, lsn, size = self.position
              ready, latest = DATA / f"pg_wal/archive_status/{name}.ready", None
              self.marks.append((ready, dict(time_ms=int(now.timestamp() * 1000), timeline=int(name[:8], 16), lsn=lsn, segment_bytes=size)))
              for _ in range(INTERVAL // 2):
                  time.sleep(1 if ready.exists() else 0)
              while self.marks and not self.marks[0][0].exists():
                  latest = self.marks.popleft()[1]
              if latest:
                  push_torn_segment(name[:8], size)
              return latest

          def step(self) -> int:
              """Returns the time until the next step."""
              if self.backup and self.backup.poll() is not None:
                  self.failures = self.failures + 1 if self.backup.returncode else 0
                  self.retry_at = time.monotonic() + min(INTERVAL << self.failures, 3600)
                  self.backup = self.snapshot = self.anchor = None
              self.configure()
              # After any failure, only a report can say how far the archive reaches.
              anchor, self.anchor = self.anchor, None
              if not self.path or not is_running() or is_standby():
                  self.snapshot = None
                  self.marks.clear()
                  return INTERVAL if OFF.exists() else 5
              if anchor and self.extend(anchor):
                  self.anchor = anchor
                  return INTERVAL

              # A new series takes no WAL until its first base backup has begun.
              is_first = self.reported != self.path
              mark = None if is_first else self.mark()
              # A report that has timed out may yet replace the next one's mark.
              is_settled, self.is_answered = self.is_answered, False
              progress = post(f"/synod-archive/{self.path}/?report", mark)
              self.is_answered = True
              self.reported = self.path
              self.has_base |= progress["until_ms"] is not None

              due = progress["due"]
              if is_settled and mark and not self.marks and progress["until_ms"] == mark["time_ms"] and (self.backup or not due):
                  self.anchor = mark
              if due and not self.backup and time.monotonic() > self.retry_at:
                  log(f"starting a base backup of type {due}")
                  self.backup = subprocess.Popen([sys.executable, __file__, "back-up", due])
              return 1 if is_first and not due else INTERVAL

      def report() -> None:
          if "SYNOD_BACKUP_TRIAL" in env:
              return OFF.touch()
          reporter = Reporter()
          has_failed = False
          while True:
              began = time.monotonic()
              try:
                  delay = reporter.step()
                  has_failed = False
              except Exception as error:
                  log(error)
                  NODES.rotate(-1)
                  # One lost node must not cost a whole interval.
                  delay = INTERVAL if has_failed else 1
                  has_failed = True
              while time.monotonic() < began + delay and (not reporter.backup or reporter.backup.poll() is None):
                  time.sleep(1)
                  if BROKEN.exists() and not has_failed:
                      break

      def report_shutdown() -> None:
          """Extends the archive to a primary's last commit. If its data is being replaced, no successor does that."""
          if OFF.exists() or BROKEN.exists() or not CONFIG.exists() or is_standby():
              return
          lines = subprocess.check_output(["pg_controldata"], env=env | {"LC_ALL": "C"}, text=True).splitlines()
          control = {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}
          high, low = control["Latest checkpoint location"].split("/")
          lsn = (int(high, 16) << 32) + int(low, 16) - SEGMENT_HEADER_BYTES
          size = int(control["Bytes per WAL segment"])

          # A clean shutdown begins a segment for its checkpoint, so the earlier ones have every commit.
          if control["Database cluster state"] != "shut down" or lsn % size:
              return
          for ready in sorted(DATA.glob("pg_wal/archive_status/*.ready")):
              subprocess.run(["pgbackrest", "archive-push", "--log-level-console=error", f"pg_wal/{ready.stem}"], cwd=DATA, check=True)

          # By now, a successor may have newer commits.
          time_ms = int((DATA / "global/pg_control").stat().st_mtime * 1000)
          timeline = int(control["Latest checkpoint's TimeLineID"])
          path = CONFIG.read_text().partition("repo1-path=/")[2].split()[0]
          if enroll(path):
              post(f"/synod-archive/{path}/?report", dict(time_ms=time_ms, timeline=timeline, lsn=lsn, segment_bytes=size))

      def recover(*settings: str) -> subprocess.Popen[str] | None:
          """Returns a server that has replayed the WAL, or None if no commit follows the target time."""
          fixed = ("listen_addresses=", "archive_mode=off", "hot_standby=off", "synchronous_standby_names=", "lc_messages=C",
                   "logging_collector=off", "log_destination=stderr", "recovery_target_action=promote",
                   "max_logical_replication_workers=0", "restore_command=pgbackrest archive-get %f %p")
          server = subprocess.Popen(["postgres", *(f"--{one}" for one in fixed + settings)], stderr=subprocess.PIPE, errors="replace")
          for line in server.stderr or ():
              log(line.rstrip())
              if "ready to accept connections" in line:
                  return server
              if "recovery ended before configured recovery target" in line:
                  server.communicate()
                  return None
          sys.exit("archive: cannot replay the WAL")

      def at(ms: int) -> datetime:
          return datetime.fromtimestamp(0, timezone.utc) + timedelta(milliseconds=ms)

      def replay() -> None:
          """Builds the database from the files that a restore has put into a new volume."""
          if (REPLAY / "request.json").exists():
              wanted = json.loads((REPLAY / "request.json").read_text())
              CONFIG.write_text(f"[global]\nrepo1-path={REPLAY}\nlog-level-file=off\n[db]\npg1-path={DATA}\n")
              # Only an interrupted replay can have written here.
              shutil.rmtree(DATA, ignore_errors=True)
              subprocess.run(["pgbackrest", "restore", "--type=none", f"--set={wanted['base']}"], check=True)
              (DATA / "recovery.signal").touch()
              # Patroni's empty targets would conflict with ours, and its list of standbys can be invalid while there are none.
              lines = (DATA / "postgresql.conf").read_text().splitlines(keepends=True)
              (DATA / "postgresql.conf").write_text("".join(one for one in lines if not one.startswith(("recovery_", "synchronous_standby_names"))))
              timeline = f"recovery_target_timeline={wanted['timeline'] or 'current'}"
              moment = wanted["time_ms"] and at(wanted["time_ms"])
              server = moment and recover(timeline, f"recovery_target_time={moment}")
              if not server:
                  server, marked = recover(timeline), at(wanted["mark"]["time_ms"])
                  lsn, last_commit = sql("SELECT pg_last_wal_replay_lsn() - '0/0', pg_last_xact_replay_timestamp()")
                  if not server or lsn < wanted["mark"]["lsn"]:
                      sys.exit("archive: the WAL ends too early")
                  moment = moment or max(marked, last_commit or marked)
              # The password may have changed since that moment.
              for role in (env["POSTGRES_USER"], "replicator"):
                  sql(*sql("SELECT format('ALTER ROLE %%I PASSWORD %%L', %s, %s)", role, env["POSTGRES_PASSWORD"]))
              server.send_signal(2)
              server.communicate()
              # While the request exists, a refusal makes Synod return to the earlier data.
              if subprocess.call([sys.executable, "/etc/patroni/collation.py"]):
                  sys.exit(1)
              REACHED.write_text(moment.astimezone(timezone.utc).isoformat())
              (REPLAY / "request.json").unlink()
              # After a crash, the request must not return and discard newer commits.
              for path in (REACHED, DATA.parent, REPLAY):
                  os.fsync(os.open(path, os.O_RDONLY))
          shutil.rmtree(REPLAY, ignore_errors=True)
          for file in (CONFIG, OFF, BROKEN):
              file.unlink(missing_ok=True)

      commands: dict[str, Callable[..., None]]
      commands = {"push": push, "back-up": back_up, "report": report, "report-shutdown": report_shutdown,
                  "replay": replay, "reached": lambda: print(REACHED.read_text())}
      commands[sys.argv[1]](*sys.argv[2:])

volumes:
  db-replicas:
