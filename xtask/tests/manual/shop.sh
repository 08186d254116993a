# The application `shop` of the guides about Compose files. Their stages source this file.

# Starts a cluster and Docker, which gets these flags, and enters the shop's sources.
with_shop() {
  needs nft
  export SYNOD_MIN_HEALTHY_TIME=1s
  up --jobs
  start_docker --iptables=false "$@"

  # No registry can be reached, so BusyBox with Debian's Redis stands for both images.
  local busybox=$PEERS/deb/busybox-static/bin/busybox name
  mkdir -p base/{bin,lib,lib64,data} shop/bin
  cp "$busybox" "$PEERS/deb/redis-tools/usr/bin/redis-cli" base/bin
  cp "$PEERS/deb/redis-tools/usr/bin/redis-check-rdb" base/bin/redis-server
  for name in $("$busybox" --list | grep -vx busybox); do ln -s busybox "base/bin/$name"; done
  LD_LIBRARY_PATH=$(printf %s: "$PEERS"/deb/lib{lzf1,jemalloc2,atomic1}/usr/lib/*-gnu) ldd base/bin/redis-* |
    grep -o '/[^ :]* (' | tr -d '(' | sort -u | xargs cp -L -t base/lib
  cp base/lib/ld-* base/lib64
  tar -cC base . | docker import --change 'WORKDIR /data' - redis:7

  eval "export $(synod object key | xargs)"
  eventually 'echo $AWS_SECRET_ACCESS_KEY | docker login --username $AWS_ACCESS_KEY_ID --password-stdin 127.0.0.1:9000'
  docker tag redis:7 127.0.0.1:9000/redis:7
  docker push 127.0.0.1:9000/redis:7
  takes_jobs 3

  cd shop
  printf 'FROM redis:7\nWORKDIR /app\nCOPY bin bin\nCMD ["bin/server"]\n' >Dockerfile
  cat >bin/server <<'FILE'
#!/bin/sh
echo "$GREETING" >index.html
httpd -p 8000
echo listening on port 8000
trap exit TERM
sleep 9000 &
wait
FILE
  printf '#!/bin/sh\necho sent the report to 3 recipients\n' >bin/report
  printf '#!/bin/sh\necho applied 1 migration\n' >bin/migrate
  chmod +x bin/*
}

# Writes the Compose file that the guide to deploying shows.
write_compose_file() {
  awk '/^```$/ { exit } is_inside; /^```yaml/ { is_inside = 1 }' "$CHECKOUT/docs/guides/deploy.md" >compose.yaml
}

# Waits until the shop's page has this text.
shop_says() {
  eventually "curl -H 'Host: ${2:-shop.example.com}' 127.0.0.1:8080 | grep -x '$1'"
}
