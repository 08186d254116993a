## background: synod up
## after: synod up
is_up
## not run, docker: docker
## not run, docker: shop:1.8
## not run, docker: 8080/shop/
## before: role grant-permission
synod role add worker
synod user add worker --no-password
