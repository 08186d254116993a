## elsewhere quick: cargo xtask test
## long: cargo
## before: cargo run
with_rust
# The checkout may contain a developer's cluster data, which must be kept.
mount --mkdir -t tmpfs none "$CHECKOUT/synod-data"
## background: cargo run
## after: cargo run
patience=3600 eventually "synod status --ready || ! kill -0 $!"
synod status --ready
stop_all
## before: synod put
up
## sample: probably
## before: synod demo$
stop_all
mkdir -p target/debug
ln -s "$(command -v synod)" target/debug/synod
## background: synod demo$
## after: synod demo$
patience=100 eventually "grep -q 'Ctrl-C stops the demo' ~/.screen"
## after: synod explain$
eventually "synod explain | grep 'at payment'"
eventually "synod explain | grep 'the connection pool is exhausted'"
synod deploy shop/compose.yaml --dry-run --anyway
## elsewhere cluster: sudo target/debug/synod
# `scenarios.compose.first_run` reads these lines from the README, and has a mirror of Docker Hub.
## elsewhere cluster: counter
## elsewhere cluster: curl 127.0.0.1:8000
## file shop/compose.yaml: x-synod
