. "$CHECKOUT/xtask/tests/manual/machines.sh"
start_voter
push_stand_in gitea/gitea:1
# The workers join one after another, so that the volume is on a, and its standbys are on b and then c.
start_worker a 1
has_standby() { synod volume list --output json | grep -E '"copied_ms":[0-9]' | grep "\"node\":\"$1\""; }
## file compose.yaml: name: forge
## after: standby: true
synod deploy --min-healthy-time 1s
synod exec -T git sh -c 'echo saved >/data/text'
start_worker b 2
eventually has_standby b
start_worker c 3
## before: volume recover
lose a
eventually 'synod volume list | grep node-down'
## after: volume recover
synod exec -T git cat /data/text | grep saved
## after: max_loss
synod deploy --min-healthy-time 1s
eventually has_standby c
eventually "synod volume list --output json | grep '\"is_ready\":true'"
## after: volume move
synod exec -T git cat /data/text | grep saved
