# A page that counts its visits in Redis, at http://127.0.0.1:8000.
services:
  web:
    image: python:3.13-slim
    command: [python3, /app/counter.py]
    volumes: ["./counter.py:/app/counter.py:ro"]
    ports: ["8000:8000"]
    depends_on:
      redis: { condition: service_healthy }

  redis:
    image: redis:7
    # Only this project's services can reach it, so it needs no password.
    command: redis-server --appendonly yes --protected-mode no
    volumes: ["data:/data"]
    healthcheck: { test: redis-cli ping | grep PONG, interval: 2s, start_period: 1m }

volumes:
  data:
