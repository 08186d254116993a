# Sets up one machine as `synod init` would, for the stages that publish a site: a secure node, a
# worker and a public balancer. Pebble stands in for Let's Encrypt, and BusyBox for public images.

start_authority() {
  local pebble=$PEERS/deb/pebble/usr/bin/pebble
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout pebble.key -out pebble.pem \
    -subj /CN=pebble -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:false
  cat >pebble.json <<FILE
{"pebble": {"listenAddress": "127.0.0.1:14000", "managementListenAddress": "127.0.0.1:15000",
  "certificate": "pebble.pem", "privateKey": "pebble.key", "httpPort": 80, "tlsPort": 443,
  "certificateValidityPeriod": 7776000}}
FILE
  # It resolves every name to 127.0.0.1.
  "$pebble-challtestsrv" -http01= -https01= -tlsalpn01= -defaultIPv6= -dns01=127.0.0.1:8053 \
    -management=127.0.0.1:8055 &>names.log &
  PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 "$pebble" -config=pebble.json -dnsserver=127.0.0.1:8053 &>pebble.log &
  eventually 'curl --cacert pebble.pem --output authority.pem https://127.0.0.1:15000/roots/0'
  export CURL_CA_BUNDLE=~/authority.pem
  echo 127.0.0.1 example.com {www,shop,console}.example.com >>/etc/hosts
}

start_secure_node() {
  synod admin cluster-file cluster.pem
  export SYNOD_CLUSTER_FILE=~/cluster.pem SYNOD_ENDPOINTS=10.0.0.1:2379
  node 1 "$@"
  eventually synod status --ready
  eventually 'synod user list | grep root'
}

start_public_balancer() {
  synod proxy --public-listen 0.0.0.0:80 --https-listen 0.0.0.0:443 \
    --acme-directory https://127.0.0.1:14000/dir --acme-cacert pebble.pem 2>proxy.log &
  eventually 'command curl -s 127.0.0.1:80'
}

# Pushes a web server that listens at this port, under the name of a public image.
push_stand_in() {
  local image=10.0.0.1:2382/$1 port=$2 applet
  mkdir -p stand-in/{bin,www}
  cp "$PEERS/deb/busybox-static/bin/busybox" stand-in/bin
  for applet in sh sleep httpd; do ln -sf busybox stand-in/bin/$applet; done
  echo hello >stand-in/www/index.html
  tar -cC stand-in . | docker import --change "EXPOSE $port" --change 'ENV PATH=/bin' \
    --change "CMD [\"sh\", \"-c\", \"httpd -p $port -h /www; trap exit TERM; sleep 9999 & wait\"]" - "$image"
  docker push "$image"
}

start_site() {
  local token
  # With this variable, a worker expects a key pair instead of fetching its own.
  unset AWS_ENDPOINT_URL
  start_authority
  start_secure_node --listen-s3-urls https://10.0.0.1:2382
  token=$(synod admin join-token create)
  env -u SYNOD_CLUSTER_FILE -u SYNOD_ENDPOINTS SYNOD_JOIN="$token" SYNOD_PRIVATE_PORTS=true \
    synod worker --name a --listen auto 2>worker.log &
  start_public_balancer
  takes_jobs 1

  start_docker --bridge none --iptables=false --insecure-registry 10.0.0.1:2382
  eventually synod object key
  (
    export $(synod object key)
    docker login --username "$AWS_ACCESS_KEY_ID" --password-stdin 10.0.0.1:2382 <<<"$AWS_SECRET_ACCESS_KEY"
  )
  # Without the image, a deployment would turn to Docker Hub.
  push_stand_in nginx:1.27 80
}
