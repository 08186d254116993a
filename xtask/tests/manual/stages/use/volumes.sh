up --nodes 1 --jobs
takes_jobs 1
## file shop/compose.yaml: name: shop
## after: name: shop
synod deploy shop/compose.yaml --print-config | grep shop_data
