mkdir /srv/shop
printf '#!/bin/sh\ntouch up\nexec python3 -m http.server --bind 127.0.0.1 $PORT\n' | tee /srv/mailer >/srv/shop/web
chmod +x /srv/mailer /srv/shop/web
## background: synod up
## after: synod up
is_up
takes_jobs 3
## file shop.hcl: job "shop"
## after: job "shop"
synod file set shop/db-url none --parents
synod deploy shop.hcl
curl -H 'Host: shop.example.com' 127.0.0.1:8080
## varies: synod job drain
## before: grant-permission worker
synod role add worker
## before: systemctl kill
boot_with_package
systemctl start synod-worker
eventually 'synod job nodes | grep -w "$(uname -n)"'
for name in n1 n2 n3; do synod job drain $name --off; done
synod deploy files --count 4 --command sh -c 'exec python3 -m http.server $PORT'
pgrep -u synod-worker -f http.server
## after: systemctl kill
eventually '! pgrep -u synod-worker'
eventually 'systemctl show synod-worker | grep -x ActiveState=inactive'
## before: grant-permission shop read
synod role add shop
