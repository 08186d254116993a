# For the stages of the guides about data: a cluster like that of `synod init --backup-to`, without systemd.
# The page's shell is root on the only voter. Each worker has a network and a boot ID of its own.

VOTER=198.18.0.100
STORE=http://198.18.0.101:9000

# Starts a store for the backups, which is no part of the cluster, and writes the voter's settings for it.
start_bucket() {
  synod server --name store --data-dir ~/store --listen-http-urls '' --listen-s3-urls $STORE 2>~/store.log &
  eventually synod object key
  (
    export $(synod object key) AWS_ENDPOINT_URL=$STORE
    eventually aws s3 mb s3://backups
    printf '%s\n' SYNOD_BACKUP_TO=s3://backups/synod SYNOD_BACKUP_KEY_FILE=/etc/synod/backup.key SYNOD_BACKUP_SCHEDULE=@yearly
    env | grep -E '^AWS_(ACCESS_KEY_ID|SECRET_ACCESS_KEY|ENDPOINT_URL)='
  ) >/etc/synod/backup.env
  synod backup key /etc/synod/backup.key
}

start_voter() {
  ip link add lan up type bridge
  ip address add $VOTER/24 dev lan
  ip address add 198.18.0.101/24 dev lan
  start_bucket
  unset SYNOD_ENDPOINTS AWS_ENDPOINT_URL

  synod admin cluster-file /etc/synod/cluster.pem
  echo "{\"name\": \"voter\", \"address\": \"$VOTER\", \"is_founder\": true}" >/etc/synod/machine.json
  touch /etc/synod/synod.toml
  ln -sf "$(command -v synod)" /usr/bin/synod

  # The page makes its own backups, so none follows a release.
  env $(cat /etc/synod/backup.env) synod server --name voter --data-dir ~/voter --cluster-file /etc/synod/cluster.pem \
    --listen-http-urls '' --listen-client-urls https://$VOTER:2379 --listen-peer-urls https://$VOTER:2380 \
    --listen-s3-urls https://$VOTER:9000 --initial-cluster voter=https://$VOTER:2380 --backup-after-release-s 0 2>~/voter.log &
  eventually 'synod get synod/backup/last | grep .'
}

# Starts the worker NAME at 198.18.0.NUMBER.
start_worker() {
  local name=$1 number=$2
  ip netns add $name
  ip link add to-$name up master lan type veth peer name eth0 netns $name
  ip -n $name address add 198.18.0.$number/24 dev eth0
  ip -n $name link set lo up
  ip -n $name link set eth0 up
  echo $name >~/$name.boot_id

  SYNOD_JOIN=$(synod admin join-token create) nsenter --net=/run/netns/$name unshare --mount \
    sh -c 'mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@"' ~/$name.boot_id \
    synod worker --name $name --data-dir ~/$name --job-offer cores=4,memory=8GiB 2>~/$name.log &
  eventually "synod job nodes | grep -E '^$name .*ready'"
}

# Cuts a worker's machine off, and kills its processes.
lose() {
  ip link set to-$1 down
  ip netns pids $1 | xargs kill -KILL || true
}

# Pushes BusyBox's web server under this name, because no registry can be reached.
push_stand_in() (
  cd "$(mktemp -d -p ~)"
  mkdir -p root/bin
  cp "$PEERS/deb/busybox-static/bin/busybox" root/bin
  for applet in sh cat rm sleep httpd; do ln -s busybox root/bin/$applet; done
  tar -cf layer -C root .

  local command='["sh", "-c", "httpd; trap exit TERM; sleep 9999 & wait"]'
  cat >config.json <<FILE
{"os": "linux", "architecture": "$(dpkg --print-architecture)", "config": {"Env": ["PATH=/bin"], "Cmd": $command},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum layer | cut -c-64)"]}}
FILE
  gzip layer
  echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"$1\"], \"Layers\": [\"layer.gz\"]}]" >manifest.json
  tar -cf image.tar manifest.json config.json layer.gz
  synod object key --output json | SSL_CERT_FILE=/etc/synod/cluster.pem python -B "$CHECKOUT/crates/synod/tests/reference/push.py" https://$VOTER:9000 image.tar
)

# Deploys the application `shop`, whose volume `uploads` has one file.
deploy_shop() {
  start_worker a 1
  push_stand_in shop/web:1
  cat >compose.yaml <<FILE
name: shop
services:
  web: { image: "shop/web:1", pull_policy: never, restart: unless-stopped, volumes: ["uploads:/uploads"] }
volumes:
  uploads:
FILE
  synod deploy --min-healthy-time 1s
  head -c 250000 /dev/urandom >sea.jpg
  synod exec -T web sh -c 'cat >/uploads/sea.jpg' <sea.jpg
}
