. "$CHECKOUT/xtask/tests/manual/shop.sh"
with_shop --bridge none
## file shop/compose.yaml: protected: true
## after: synod promote
curl -H 'Host: shop.example.com' 127.0.0.1:8080
## sample: scrub:
## elsewhere cluster: synod copy-data
## before: role grant-application
# Only a cluster with a cluster file issues credentials.
stop_all
cd
synod admin cluster-file cluster.pem
export SYNOD_CLUSTER_FILE=~/cluster.pem SYNOD_ENDPOINTS=10.0.0.1:2379
node 1 --data-dir secure
eventually synod status --ready
eventually 'synod user list | grep root'
## after: synod credential create
synod credential list | grep github
## sample: .github/workflows/preview.yml
