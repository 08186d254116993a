boot
# The commands that use SSH need several whole machines, which the scenarios provide.
## source crates/synod/tests/scenarios/harness/laptop.py: synod init root@a
## elsewhere scenarios: synod machine add
## elsewhere scenarios: synod machine reboot
## elsewhere scenarios: synod machine replace
## elsewhere scenarios: synod machine recover
## before: synod init --dry-run
cp "$(command -v synod)" download
on_machine() { nsenter --all --target $init env -i -C /mnt PATH=/usr/sbin:/usr/bin:/sbin:/bin AWS_EC2_METADATA_DISABLED=true "$@"; }
on_machine hostname a
synod() { on_machine ./download "$@"; }
## after: synod init --dry-run
unset -f synod
test ! -e /etc/synod/machine.json
## before: synod machine remove
export SYNOD_ENDPOINTS=10.0.0.1:2379,10.0.0.2:2379
for one in a=1 b=2 c=3; do
  synod server --name ${one%=*} --jobs --allow-everybody --listen-http-urls '' \
    --listen-client-urls http://10.0.0.${one#*=}:2379 --listen-peer-urls http://10.0.0.${one#*=}:2380 \
    --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380,c=http://10.0.0.3:2380 2>${one%=*}.log &
done
takes_jobs 3
