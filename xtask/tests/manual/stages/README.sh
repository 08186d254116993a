cp "$WHEEL" .
## background: synod up
## after: synod up
is_up
test "$(command -v synod)" = ~/env/bin/synod
## not run, cargo: cargo
