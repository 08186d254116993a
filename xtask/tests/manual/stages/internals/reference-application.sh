## source crates/synod/tests/scenarios/compose/shop.py: yield site.request
## elsewhere scenarios: scenarios.compose.shop target/debug/synod
