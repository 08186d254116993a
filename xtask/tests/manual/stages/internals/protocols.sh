## background: --protocol
## after: --protocol paxos
is_up
synod status | grep -i paxos
stop_all
## after: --protocol zab
eventually 'synod status | grep -i zab'
