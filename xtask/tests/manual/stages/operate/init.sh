# The commands need whole machines, which the cluster tests of `setup` provide.
## source crates/synod/tests/cluster/compose/setup_ssh.py: synod init root@a
## sample: a runs containers
