#!/bin/sh
# The shop's programs. Without an argument, it answers one request as a CGI script.

respond() {
    printf 'Status: %s\r\nContent-Type: text/plain\r\nContent-Length: %s\r\nConnection: close\r\n\r\n%s' "$1" "${#2}" "$2"
}

[ -e /bin/sleep ] || /bin/busybox --install -s /bin
case "$1" in
web)
    mkdir -p /site/cgi-bin
    cat "$0" >/site/cgi-bin/checkout
    chmod +x /site/cgi-bin/checkout
    echo "<!doctype html><title>Shop</title><h1>$GREETING</h1>" >/site/index.html
    echo "INFO listening on port 8000"
    exec httpd -f -p 8000 -h /site
    ;;
worker)
    while sleep 3; do
        date >>/orders/shipped
        echo "INFO shipped order $(wc -l </orders/shipped)"
    done
    ;;
report)
    echo "INFO sent the daily report"
    ;;
*)
    if [ "$QUERY_STRING" = item=gift-card ] && [ "$PRICE_LIST" != complete ]; then
        cat >&2 <<TRACE
Traceback (most recent call last):
  File "/app/shop/views.py", line 48, in checkout
    total = sum(price_of(item) for item in cart)
  File "/app/shop/prices.py", line 12, in price_of
    return PRICES[item]
KeyError: 'gift-card'
TRACE
        respond "500 Internal Server Error" sorry
    else
        echo "INFO checkout $QUERY_STRING" >&2
        respond "200 OK" thanks
    fi
    ;;
esac
