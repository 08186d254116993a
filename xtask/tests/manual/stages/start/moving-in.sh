. "$CHECKOUT/xtask/tests/manual/shop.sh"
with_shop
write_compose_file
compose() { "$PEERS/compose-env/bin/docker-compose" "$@"; }
docker build --tag shop-web .
compose up --detach --no-build
eventually 'compose exec -T cache redis-cli set visits 42'
## after: --adopt --yes
shop_says hello
synod exec cache redis-cli get visits | grep 42
test -z "$(docker ps --quiet)"
