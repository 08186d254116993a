. "$CHECKOUT/xtask/tests/manual/shop.sh"
with_shop --bridge none
## file shop/compose.yaml: name: shop
## after: synod deploy$
shop_says hello
## after: synod env web
shop_says hi
## file shop/compose.override.yaml: external: true
## before: synod scale
shop_says welcome
synod exec web cat /run/secrets/stripe_key | grep a-password
