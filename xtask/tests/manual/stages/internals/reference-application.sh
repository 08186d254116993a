## source crates/synod/tests/scenarios/compose/shop.py: yield site.request
## elsewhere cluster-N: scenarios.compose.shop target/debug/synod
