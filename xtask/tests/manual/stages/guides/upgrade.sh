boot_with_package
synod admin cluster-file cluster.pem
install -o synod -m 400 cluster.pem /etc/synod/cluster.pem
export SYNOD_CLUSTER_FILE=/etc/synod/cluster.pem
systemctl start synod
eventually 'synod user list | grep root'
echo "SYNOD_JOIN=$(synod admin join-token create)" >>/etc/synod/worker.env
systemctl start synod-worker
takes_jobs 1
synod deploy files --command sh -c 'exec python3 -m http.server $PORT'
instance=$(pgrep -f http.server)
pid() { systemctl show --value --property MainPID $1; }
node=$(pid synod) worker=$(pid synod-worker)
## elsewhere scenarios: synod upgrade
## before: systemctl restart
test "$(pid synod)" = $node
## after: systemctl restart
test "$(pid synod)" != $node
## before: systemctl reload
# The program that the worker runs is no longer installed.
program=/proc/$(pgrep -f '^/usr/bin/synod worker')/exe
readlink $program | grep deleted
## after: systemctl reload
eventually "test \"\$(readlink $program)\" = /usr/bin/synod"
takes_jobs 1
test "$(pid synod-worker)" = $worker
kill -0 $instance
