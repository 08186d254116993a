# The commands need whole machines, which the cluster tests of `setup` provide.
## source crates/synod/tests/scenarios/harness/laptop.py: synod init root@a
