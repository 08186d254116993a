. "$CHECKOUT/xtask/tests/manual/shop.sh"
with_shop --bridge none
write_compose_file
synod deploy
## file shop/report.yaml: schedule:
## after: schedule:
export COMPOSE_FILE=compose.yaml:report.yaml
## file shop/migrate.yaml: bin/migrate
## after: bin/migrate
COMPOSE_FILE+=:migrate.yaml
## before: synod job run
synod logs migrate | grep 'applied 1 migration'
