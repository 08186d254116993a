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
