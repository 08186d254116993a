. "$CHECKOUT/xtask/tests/manual/machines.sh"
start_voter
deploy_shop
s3() { env $(synod object key) AWS_ENDPOINT_URL=https://$VOTER:9000 AWS_CA_BUNDLE=/etc/synod/cluster.pem aws s3 "$@"; }
s3 mb s3://photos
s3 cp sea.jpg s3://photos/sea.jpg
synod put /config/colour blue
synod backup create
synod exec -T web rm /uploads/sea.jpg
s3 rm s3://photos/sea.jpg
synod del /config/colour
## after: shop_uploads --replace
synod exec -T web cat /uploads/sea.jpg | cmp - sea.jpg
## after: backup dump
cmp old-uploads/sea.jpg sea.jpg
## after: volume prune
test "$(synod volume list | grep -c orphan)" = 0
# The scenario `data.archive_trial` restores a moment in both ways, and runs the page's `pg_dump`.
## elsewhere cluster: --time 2026
## elsewhere cluster: pg_dump -t orders
## after: --bucket photos
s3 cp s3://photos/sea.jpg - | cmp - sea.jpg
## after: --prefix /config/
synod get /config/colour | grep blue
