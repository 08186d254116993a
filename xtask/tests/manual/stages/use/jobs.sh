needs jq
# The page's output depends on the machine's resources, so every node offers fixed ones.
export SYNOD_JOB_OFFER=cores=2,gpus=1xV100:16GiB
printf '#!/bin/sh\ntest -n "$SYNOD_PORT_WEB"\n' >serve
chmod +x serve
## background: synod up
## after: synod up
is_up
takes_jobs 3
## varies: synod job plan --gpus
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
sed -i '/SYNOD_JOIN/!s/^#SYNOD/SYNOD/; s/=w1/=w2/; s/127.0.0.1:2379/10.0.0.1:2379/; s/=auto/=10.0.0.11:2377/' /etc/synod/worker.env
## after: systemctl enable
takes_jobs 2
synod job drain w1
synod job run --command id -un | grep synod-worker
synod job drain w1 --off
## file count.hcl: job "count"
## after: job "count"
synod job plan count.hcl
