. "$CHECKOUT/xtask/tests/manual/shop.sh"
with_shop --bridge none
write_compose_file
synod deploy
## after: synod cp
test -d cache-data/appendonlydir
## background: synod port-forward
## after: synod port-forward
eventually 'exec 3<>/dev/tcp/127.0.0.1/16379'
exec 3>&-
