up --nodes 1
# Patroni writes this key. It needs three machines, so the cluster tests run it.
synod put /synod/applications/shop/db/leader shop-db-1
# The scenario `data.move_to_replicas` runs this block.
## elsewhere cluster: synod exec -T db pg_dump
