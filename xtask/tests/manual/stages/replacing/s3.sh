mkdir photos
head -c 250000 /dev/urandom >photos/sea.jpg
# This cluster stands in for the store that is migrated.
up --nodes 1 -- --listen-s3-urls http://10.0.0.9:9000
export $(synod object key) AWS_DEFAULT_REGION=us-east-1
OLD_KEY=$AWS_ACCESS_KEY_ID OLD_SECRET=$AWS_SECRET_ACCESS_KEY
eventually aws --endpoint-url http://10.0.0.9:9000 s3 mb s3://media
aws --endpoint-url http://10.0.0.9:9000 s3 cp --quiet photos/sea.jpg s3://media
export SYNOD_CLUSTER_FILE=/etc/synod/cluster.pem SYNOD_ENDPOINTS=10.0.0.1:2379
synod admin cluster-file $SYNOD_CLUSTER_FILE
for n in 1 2 3; do
  node $n --listen-s3-urls https://10.0.0.$n:2382 \
    --initial-cluster n1=https://10.0.0.1:2380,n2=https://10.0.0.2:2380,n3=https://10.0.0.3:2380
done
eventually synod status --ready
eventually 'test $(synod object status | grep -cE "10.0.0.[123]:2382") = 3'
credential=$(synod credential create laptop)
unset SYNOD_CLUSTER_FILE SYNOD_ENDPOINTS
echo "$credential" | synod login - --context laptop
export SYNOD_CONTEXT=laptop
## file compose.yaml: s3_secret
## after: s3_secret
synod deploy compose.yaml --print-config | grep AWS_SECRET_ACCESS_KEY
rm compose.yaml
## before: synod object explain
eventually 'test $(synod object explain photos/sea.jpg | grep -c whole) = 3'
## before: import boto3
export $(synod object key shop) AWS_ENDPOINT_URL_S3=$AWS_ENDPOINT_URL
## after: import boto3
export $(synod object key)
## after: check old:media
aws s3 cp s3://media/sea.jpg - | cmp - photos/sea.jpg
