boot_with_package
# These examples connect without credentials, which the package's default settings refuse.
sed -i '/^cluster-file/d' /etc/synod/synod.toml
systemctl start synod
# On a busy machine, the cluster correctly reports that it is short of CPU.
## varies: synod explain
## before: synod keyspace compact
# The page names a revision that this cluster does not have.
synod() { command synod "${@/1000016971/$(command synod put a b | tr -dc 0-9)}"; }
## after: synod keyspace compact
unset -f synod
## file rebuild.toml: rebuild = true
## after: rebuild = true
synod server --config rebuild.toml --print-config
## elsewhere year: shop/redis
## after: journalctl
grep -q 'synod\[.*leads term' ~/.screen
