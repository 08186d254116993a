up --nodes 1 --proxy 127.0.0.1:8081
touch health
python3 -m http.server --bind 127.0.0.1 8080 2>/dev/null &
printf '#!/bin/sh\ntouch led\nexec sleep 600\n' >lead.sh
chmod +x lead.sh
## background: ./lead.sh
## after: ./lead.sh
eventually test -e led
stop $!
## before: who leads, now and after each change
synod elect boss worker-1 --owner worker-1 --priority 5 &
eventually 'synod elect boss --show | grep leads'
synod elect boss worker-2 --owner worker-2 --check exec:false &
eventually 'synod elect boss --show | grep failing'
## background: who leads, now and after each change
