# shellcheck shell=bash
# Containers see the same under Docker and under Synod, with cgroup v2.

systemctl start docker
docker load --input /mnt/probes/image/image.tar
synod up --jobs --nodes 1 >~/up.log 2>&1 &
eventually takes_jobs 1
push probes:1 /mnt/probes/image/config.json /mnt/probes/image/layer.tar
/mnt/probes/compare.sh 10.0.0.1 10.0.0.1 docker compose
echo "ok: the probes give the same answers under both engines"
