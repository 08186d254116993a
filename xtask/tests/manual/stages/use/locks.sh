needs jq
up --nodes 1
printf '#!/bin/sh\necho saved >>~/backups\n' | tee backup.sh >/usr/local/bin/backup.sh
chmod +x backup.sh /usr/local/bin/backup.sh
## before: --try
synod lock nightly &
eventually 'synod lock nightly --show | grep holds'
## after: --try
stop $!
## file usr/local/bin/once-a-day: export today=
## sample: 0 3 * * *
## after: 0 3 * * *
rm backups
for machine in 1 2; do /usr/local/bin/once-a-day backup /usr/local/bin/backup.sh; done
test "$(cat backups)" = saved
## not run, systemd: [Service]
## not run, systemd: [Timer]
## before: --owner second
eventually test -s first
## after: kill -CONT
eventually 'grep stale ~/.screen'
