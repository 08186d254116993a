# Only a cluster with a cluster file issues credentials.
synod admin cluster-file cluster.pem
export SYNOD_CLUSTER_FILE=~/cluster.pem SYNOD_ENDPOINTS=10.0.0.1:2379
node 1
eventually synod status --ready
eventually 'synod user list | grep root'
## sample: protected: true
## sample: .github/workflows/preview.yml
## sample: scrub:
## after: synod credential create
synod credential list | grep github
