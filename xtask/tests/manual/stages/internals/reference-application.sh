## source crates/synod/tests/cluster/compose/scenarios.py: yield site.request
## elsewhere cluster-N: scenarios.py target/debug/synod
