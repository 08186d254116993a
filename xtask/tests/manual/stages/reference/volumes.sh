up --jobs
takes_jobs 3
# Patroni writes this key. It needs three machines, so the cluster tests run it.
synod put /synod/applications/shop/db/leader shop-db-1
# The program refuses a GET, which shows that the balancer reaches it and leaves the count as it is.
is_reached() { command curl -s 127.0.0.1:8080/counter/ | grep 'Unsupported method'; }
## file shop/compose.yaml: name: shop
## after: name: shop
synod deploy shop/compose.yaml --print-config | grep shop_data
## file counter.py: class Counter
## before: -X POST
eventually is_reached
## after: -X POST
grep -qx 1 ~/.screen
## before: -X POST
eventually is_reached
## after: -X POST
grep -qx 2 ~/.screen
