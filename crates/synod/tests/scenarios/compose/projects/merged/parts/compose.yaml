services:
  cache:
    image: ${CACHE}
    volumes: ["./cache.conf:/etc/cache.conf:ro"]
