services:
  proxy:
    image: proxy:1
    network_mode: host
  web:
    image: web:1
    network_mode: bridge
    ports: ["127.0.0.1:3000:3000"]
    ulimits: { nofile: 262144 }
