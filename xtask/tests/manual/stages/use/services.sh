needs jq
up --nodes 1
python3 -m http.server --bind 127.0.0.1 9001 2>/dev/null &
printf '#!/bin/sh\n' >promote.sh
chmod +x promote.sh
## background: --on-promote
## before: synod service list web
synod service register web --instance b --check tcp:127.0.0.1:9002 &
eventually 'synod service list web | grep refused'
## before: failover web --to b
python3 -m http.server --bind 127.0.0.1 9002 2>/dev/null &
eventually 'synod service list web | grep -E " b .* healthy"'
## before: service/failover
synod service failover web --to a
