# shellcheck shell=bash
# The kernel's WireGuard carries the calls between the containers of three nodes.
. /mnt/guest/wireguard.sh

start_from_shell
mkdir -p root/{bin,www}
cp /mnt/busybox root/bin/
for applet in $(/mnt/busybox --list | grep -vx busybox); do ln -s busybox "root/bin/$applet"; done
# The page takes many full packets.
{ echo '<h1>Shop</h1>' && seq 30000; } >root/www/index.html
tar --create --file layer.tar --directory root .
jq -n --arg id "sha256:$(sha256sum <layer.tar | cut -d' ' -f1)" \
    '{os: "linux", architecture: "amd64", config: {Env: ["PATH=/bin"]}, rootfs: {type: "layers", diff_ids: [$id]}}' >config.json
push box:1 config.json layer.tar
cat >compose.yaml <<END
name: shop
services:
  nginx:
    image: box:1
    pull_policy: never
    command: httpd -f -h /www
END
synod deploy --min-healthy-time 1s
check_wireguard
