services:
  program:
    image: program:${TAG:-1}
    command: serve --fast
    working_dir: /srv
    environment: { INHERITED: yes, SHARED: 0 }
    volumes: ["./app.conf:/app.conf:ro"]
    healthcheck: { test: [CMD, check, --deep], interval: 1m30s }
