services:
  web:
    environment: { SHARED: 2 }
    ports: ["80:80", "82:80"]
    volumes: ["./new:/etc/app:ro"]
    tmpfs: !override ["/tmp:size=1m"]
    cap_add: !reset []
    healthcheck: { test: [CMD, "true"] }
