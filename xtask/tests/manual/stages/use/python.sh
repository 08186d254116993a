cp "$WHEEL" .
## background: synod up
## after: synod up
is_up
test "$(command -v synod)" = ~/env/bin/synod
## file leader.py: leads with token
## file web.py: serve_forever
## before: kill $first
eventually 'synod elect boss --show | grep bob'
## not run, internet: pip install boto3
