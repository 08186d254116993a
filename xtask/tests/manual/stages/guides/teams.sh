. "$CHECKOUT/xtask/tests/manual/site.sh"
start_secure_node
## before: synod user delete
as_tom() { env -u SYNOD_CLUSTER_FILE SYNOD_CREDENTIAL="$(<tom.txt)" synod "$@"; }
as_tom application show shop --output json | python -c 'import json, sys; assert json.load(sys.stdin)["quota"]["jobs"] == 20'
as_tom secret set api_key -p shop
## after: synod user delete
if as_tom application show shop; then false; fi
