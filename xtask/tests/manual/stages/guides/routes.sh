. "$CHECKOUT/xtask/tests/manual/site.sh"
start_site
## file compose.yaml: redirect_to
## after: https://www.example.com/cart
curl --head https://example.com | grep -i '^x-frame-options: DENY'
## file compose.yaml: basic_auth
## after: basic_auth
synod deploy
## fails: https://example.com/admin
## after: https://example.com/admin
curl https://example.com | grep hello
# The password is accepted, and the stand-in has no such page.
command curl --silent --head --user ann:a-password https://example.com/admin | grep '^HTTP/2 404'
## after: --rate-limit
synod route list | grep 'rate limit'
## fails: curl --head https://example.com$
## after: maintenance off
curl https://example.com | grep hello
