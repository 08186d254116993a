cp "$RELEASE"/*.whl .
## background: synod up
## after: synod up
is_up
test "$(command -v synod)" = ~/env/bin/synod
## file leader.py: leads with token
## before: kill $first
eventually 'synod elect boss --show | grep bob'
## before: pip install boto3
unset PYTHONPATH
export PIP_NO_INDEX=1 PIP_FIND_LINKS=$PEERS/wheels
