up --nodes 1
# Patroni writes this key. It needs three machines, so the cluster tests run it.
synod put /synod/applications/shop/db/leader shop-db-1
