# shellcheck shell=bash
# `systemctl reboot` gives a container its signal, its grace period and its network. The script runs
# again after the boot, when the machine's address has appeared late.
. /mnt/guest/container.sh

if [ -e compose.yaml ]; then
    export SYNOD_CLUSTER_FILE=/etc/synod/cluster.pem
    check "the container has saved its data, with a working network" \
        eventually prints '^Hello from a container$' get 127.0.0.1:8000/saved
    check "the worker has stopped it" \
        prints 'its machine shut down' journalctl --boot -1 --unit synod-container-worker
    exit
fi

start_units
push_web
# This server stands for another machine, so the shutdown does not stop it.
systemd-run --property DefaultDependencies=no busybox httpd -f -p 10.0.0.1:9999 -h "$PWD/web/www"
cat >compose.yaml <<'END'
name: slow
services:
  store:
    image: web:1
    pull_policy: never
    command:
      - sh
      - -c
      - |
        trap 'busybox sleep 15; busybox wget -O /data/saved http://10.0.0.1:9999/; exit' USR1
        httpd -f -h /data & wait
    ports: ["8000:80"]
    volumes: ["data:/data"]
    stop_signal: SIGUSR1
    stop_grace_period: 30s
volumes:
  data:
END
synod deploy compose.yaml
# The end of the scenario's unit would cut the power.
mkdir -p /run/systemd/system/scenario.service.d
printf '[Unit]\nSuccessAction=none\nFailureAction=none\n' >/run/systemd/system/scenario.service.d/reboot.conf
systemctl daemon-reload
trap - EXIT
systemctl reboot
sleep infinity
