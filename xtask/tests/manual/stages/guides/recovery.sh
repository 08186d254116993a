. "$CHECKOUT/xtask/tests/manual/machines.sh"
start_voter
synod backup recovery-file recovery.json
# The command needs whole machines, which the cluster tests of `setup` provide.
## source crates/synod/tests/scenarios/machines/restore.py: synod init --from-backup recovery.json root@d
## source crates/synod/tests/scenarios/machines/rehearsal.py: synod init --from-backup recovery.json --rehearse
