needs jq
# The page's output depends on the machine's resources, so every node offers fixed ones.
export SYNOD_JOB_OFFER=cores=2,gpus=1xV100:16GiB
printf '#!/bin/sh\ntest -n "$SYNOD_PORT_WEB"\n' >serve
chmod +x serve
mkdir /srv/shop
printf '#!/bin/sh\ntouch up\nexec python3 -m http.server --bind 127.0.0.1 $PORT\n' | tee /srv/mailer >/srv/shop/web
chmod +x /srv/mailer /srv/shop/web
## background: synod up
## after: synod up
is_up
takes_jobs 3
## before: docker login
start_docker --bridge none --iptables=false
# No registry can be reached, so this machine's Python gets the name of the page's base image.
python=$(realpath /usr/bin/python3)
mkdir -p base/bin
cp "$PEERS/deb/busybox-static/bin/busybox" base/bin/sh
cp "$python" base/bin/python3
ldd "$python" /usr/lib/"${python##*/}"/lib-dynload/*.so | grep -o '/[^ :]* (' | tr -d '(' | sort -u | xargs cp -L --parents -t base
cp -r --parents /usr/lib/"${python##*/}" base
rm -rf base/usr/lib/python*/{config-*,test}
tar -cC base . | docker import --change 'ENV PYTHONHOME=/usr' - python:3.13-alpine
takes_jobs 3
## after: 8080/site/
grep -q 'Directory listing' ~/.screen
## before: worker read synod/s3
synod role add worker
synod user add worker --no-password
## before: synod job run --command
# A batch job asks for a whole core, and the services above have left none.
synod stop web greeter shop mailer
## varies: synod job plan --gpus
## file count.hcl: job "count"
## after: job "count"
synod job plan count.hcl
## file store.hcl: job "store"
## after: job "store"
synod deploy store.hcl
curl -H 'Host: shop.example.com' 127.0.0.1:8080
## varies: synod job drain
## before: synod server --jobs
stop_all
## background: synod server --jobs
## after: synod server --jobs
takes_jobs 1
stop_all
synod server --name n1 --jobs --allow-everybody --listen-client-urls http://10.0.0.1:2379,http://127.0.0.1:2379 2>n1.log &
takes_jobs 1
## background: synod worker
## after: synod worker
takes_jobs 2
## before: grant-permission shop read
synod role add shop
synod role add worker
## before: role add worker
stop_all
synod admin cluster-file cluster.pem
export SYNOD_CLUSTER_FILE=~/cluster.pem SYNOD_ENDPOINTS=10.0.0.1:2379
node 1 --data-dir secure
eventually synod status --ready
## before: --cacert ca.pem --cert worker.pem
unset SYNOD_CLUSTER_FILE
## after: --cacert ca.pem --cert worker.pem
export SYNOD_CLUSTER_FILE=~/cluster.pem
takes_jobs 1
## before: systemctl enable
boot_with_package
install -D -o synod-worker -m 400 -t /etc/synod/worker ca.pem worker.pem worker.key
sed -i -E '/SYNOD_(JOIN|TASK_USER)/!s/^#SYNOD/SYNOD/; s/=w1/=w2/; s/127.0.0.1:2379/10.0.0.1:2379/; s/=auto/=10.0.0.11:2377/' /etc/synod/worker.env
## after: systemctl enable
takes_jobs 2
synod job drain w1
synod job run --command id -un | grep synod-worker
## before: systemctl kill
synod deploy sleeper --no-port --min-healthy-time 0s --command sleep 9000
pgrep -u synod-worker -x sleep
## after: systemctl kill
eventually '! pgrep -u synod-worker'
eventually 'systemctl show synod-worker | grep -x ActiveState=inactive'
