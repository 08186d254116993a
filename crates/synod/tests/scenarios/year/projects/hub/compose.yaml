services:
  server:
    image: jupyterhub${TAG:-3}:1
    pull_policy: never
    restart: always
    command: python3 -m jupyterhub --upgrade-db -f /etc/jupyterhub_config.py
    environment:
      - RELEASE=${RELEASE:-1}
      - PYTHONPATH=/opt/python
      - STALL=${STALL:-}
    configs:
      - { source: settings, target: /etc/jupyterhub_config.py }
      - { source: stall, target: /opt/python/sitecustomize.py }
    volumes: ["data:/srv/jupyterhub"]
    x-synod: { hosts: [hub.example], port: 8081, check_path: /hub/health }

volumes:
  data:

configs:
  # Holds the migration once, after it has changed the tables and before it records their version.
  stall:
    content: |
      import os, time

      statements = []

      def watch(connection, cursor, statement, *rest):
          if statement.startswith("UPDATE alembic_version"):
              with open("stalled", "w") as mark:
                  print(statements, file=mark, flush=True)
                  os.fsync(mark.fileno())
              time.sleep(3600)
          statements.append(statement)

      if os.environ.get("STALL") and not os.path.exists("stalled"):
          from sqlalchemy import engine, event
          event.listen(engine.Engine, "before_cursor_execute", watch)
  settings:
    content: |
      from jupyterhub.proxy import Proxy

      class NoProxy(Proxy):
          """Nobody starts a notebook, so the balancer can send all requests to the hub."""
          should_start = False

          async def add_route(self, routespec, target, data):
              pass

          async def delete_route(self, routespec):
              pass

          async def get_all_routes(self):
              return {}

      c.JupyterHub.proxy_class = NoProxy
      c.JupyterHub.hub_ip = "0.0.0.0"
      c.JupyterHub.hub_connect_ip = "127.0.0.1"
      c.JupyterHub.authenticator_class = "dummy"
      c.JupyterHub.api_page_default_limit = 100000
      c.JupyterHub.api_page_max_limit = 100000
      c.JupyterHub.services = [{"name": "ann", "api_token": "not-a-secret"}]
      c.JupyterHub.load_roles = [{"name": "teacher", "scopes": ["admin:groups"], "services": ["ann"]}]
