up --nodes 1 --jobs
takes_jobs 1
mkdir shop
cp "$CHECKOUT/deploy/postgres.yaml" shop
echo POSTGRES_PASSWORD=secret >shop/.env
## file shop/compose.yaml: name: shop
## after: name: shop
synod deploy shop/compose.yaml --print-config | grep shop_db-replicas
# The scenario `data.move_to_replicas` runs this block.
## elsewhere cluster: synod exec -T db pg_dump
