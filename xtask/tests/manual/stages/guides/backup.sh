. "$CHECKOUT/xtask/tests/manual/machines.sh"
start_voter
deploy_shop
# The command needs whole machines, which the cluster tests of `setup` provide.
## elsewhere cluster: export AWS_ACCESS_KEY_ID
## elsewhere cluster: synod init root@a
## after: recovery-file recovery.json
grep -q checked_copy recovery.json
## file checked/compose.yaml: SYNOD_BACKUP_CHECK
## after: SYNOD_BACKUP_CHECK
synod deploy checked/compose.yaml --print-config | grep SYNOD_BACKUP_CHECK
