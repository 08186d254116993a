export SYNOD_ENDPOINTS=10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379
# Nodes count as separate machines only in separate PID namespaces. They end with the page.
synod() { unshare --pid --fork --kill-child --mount-proc synod "$@"; }
for n in 1 2 3; do
  node $n --jobs --allow-everybody --heartbeat-ms 100 --election-ms 1000 \
    --initial-cluster n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n3=http://10.0.0.3:2380
  disown
done
unset -f synod
takes_jobs 3
deploy() { synod deploy "$@" --application shop --min-healthy-time 0s --command sh -c 'exec python3 -m http.server $PORT'; }
for name in n2 n3; do synod job drain $name; done
deploy db --volume data
for name in n2 n3; do synod job drain $name --off; done
deploy web --count 3
## fails: synod doctor$
