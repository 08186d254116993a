cp "$WHEEL" .
## background: synod up
## after: synod up
is_up
test "$(command -v synod)" = ~/env/bin/synod
## file leader.py: leads with token
## file web.py: serve_forever
## before: kill $first
eventually 'synod elect boss --show | grep bob'
## before: 8080/web/
eventually 'curl 127.0.0.1:8404 | grep "gets requests"'
## not run, internet: pip install boto3
