. "$CHECKOUT/xtask/tests/manual/site.sh"
start_authority
start_secure_node
start_public_balancer
# The command needs a machine with an SSH server, which the cluster tests of `setup` provide.
## elsewhere cluster: synod login root@a
## before: synod login -
unset SYNOD_CLUSTER_FILE SYNOD_ENDPOINTS
## after: synod credential create github
synod credential list | grep github
