cp "$RELEASE"/*.whl .
## elsewhere packages: cargo xtask package
## long: cargo
## before: cargo install
with_rust
## after: cargo install
installed/bin/synod --version
## needs: docker
ls "$RELEASE"/synod-image-*.tar &>/dev/null || echo 'no static program for the image'
docker compose version &>/dev/null || echo 'this machine has no docker compose'
command -v iptables >/dev/null || echo 'this machine has no iptables'
## before: docker load
cp "$RELEASE"/synod-image-*.tar synod-image-amd64.tar
cp "$CHECKOUT/deploy/compose.yaml" .
start_docker
## after: compose exec
docker compose cp n1:/etc/synod/cluster.pem .
for port in 2379 22379 32379; do synod put port $port --endpoints 127.0.0.1:$port --cluster-file cluster.pem; done
docker compose down
## before: synod tool manual
needs man
export MANPAGER=head MANPATH=~/.local/share/man
