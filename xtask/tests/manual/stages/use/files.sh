needs jq
up --nodes 1
## before: synod file set service/new
session=$(curl localhost:2379/synod/v1/session/open -d '{"ttl_s": 600}' | jq -r .session)
curl localhost:2379/synod/v1/file/get -d '{"path": "service/new", "cache_for": "'$session'"}'
## background: file/events
## after: file/events
eventually 'grep BEGUN ~/.screen'
