. "$CHECKOUT/xtask/tests/manual/site.sh"
start_site
push_stand_in gitea/gitea:1.22 22
## file compose.yaml: name: shop
## after: curl --head https://shop.example.com
curl --head http://shop.example.com | grep -i '^location: https://shop.example.com'
# The scenario `machines.public_dns` runs these against a stand-in for Cloudflare.
## elsewhere cluster: synod dns set
## elsewhere cluster: synod dns status
## file git/compose.yaml: name: git
## after: name: git
synod deploy git/compose.yaml
synod route list | grep tcp:2222
eventually 'curl 10.0.0.1:2222 | grep hello'
