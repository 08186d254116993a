# Runs one member of an etcd cluster that is deployed as a service. $0 is the etcd program.
host=http://$SYNOD_INSTANCE_HOST
exec "$0" --name "$SYNOD_INSTANCE" --data-dir "$SYNOD_VOLUME_ETCD" --log-level error \
    --initial-cluster "$(echo "$SYNOD_PEERS_PEER" | sed 's|=|=http://|g')" \
    --listen-peer-urls "$host:$SYNOD_PORT_PEER" --initial-advertise-peer-urls "$host:$SYNOD_PORT_PEER" \
    --listen-client-urls "$host:$PORT" --advertise-client-urls "$host:$PORT"
