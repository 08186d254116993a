up --nodes 1
etcd --data-dir old --listen-client-urls http://10.0.0.9:2379 --advertise-client-urls http://10.0.0.9:2379 \
  --listen-peer-urls http://10.0.0.9:2380 2>etcd.log &
eventually etcdctl --endpoints 10.0.0.9:2379 put app/old 1
## background: takeover follow
## after: takeover switch
eventually test -f /var/lib/synod/member.json
## background: make-mirror
## after: make-mirror
eventually synod get app/old
