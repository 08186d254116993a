. "$CHECKOUT/xtask/tests/manual/shop.sh"
with_shop --bridge none
write_compose_file
synod deploy
GREETING=welcome synod deploy
## after: synod rollback$
shop_says hello
## before: --with-data
synod exec cache redis-cli set schema old
cat >compose.override.yaml <<'FILE'
services:
  migrate: { build: ., command: bin/migrate, depends_on: [cache] }
  web: { depends_on: { migrate: { condition: service_completed_successfully } } }
FILE
synod deploy
synod exec cache redis-cli set schema new
## after: --with-data
synod exec cache redis-cli get schema | grep old
## file shop/failure.yaml: failure_action: rollback
## after: failure_action: rollback
synod deploy --file compose.yaml --file failure.yaml --dry-run
