up --nodes 1 --proxy 127.0.0.1:8081
printf '#!/bin/sh\necho saved >>/srv/backups\n' | tee backup.sh >/usr/local/bin/backup.sh
chmod +x backup.sh /usr/local/bin/backup.sh
## before: --try
synod lock nightly &
eventually 'synod lock nightly --show | grep holds'
## after: --try
stop $!
## file /usr/local/bin/once-a-day: export today=
## sample: 0 3 * * *
## after: 0 3 * * *
rm -f /srv/backups
for machine in 1 2; do /usr/local/bin/once-a-day backup /usr/local/bin/backup.sh; done
test "$(cat /srv/backups)" = saved
## before: [Service]
boot_with_package
synod admin cluster-file /etc/synod/cluster.pem
SYNOD_CLUSTER_FILE=/etc/synod/cluster.pem node 1
eventually synod status --ready --endpoints 10.0.0.1:2379 --cluster-file /etc/synod/cluster.pem
## file /etc/systemd/system/backup.service: [Service]
## file /etc/systemd/system/backup.timer: [Timer]
## after: [Timer]
systemctl enable --now backup.timer
systemctl list-timers | grep '03:00:00.*backup.service'
rm /srv/backups
for machine in 1 2; do systemctl start backup.service; done
test "$(cat /srv/backups)" = saved
stop $node_1
## before: --owner second
eventually test -s first
## after: kill -CONT
eventually 'grep stale ~/.screen'
## before: ./lead.sh
touch health
python3 -m http.server --bind 127.0.0.1 8080 2>/dev/null &
printf '#!/bin/sh\ntouch led\nexec sleep 600\n' >lead.sh
chmod +x lead.sh
## background: ./lead.sh
## after: ./lead.sh
eventually test -e led
