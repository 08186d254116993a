up --jobs
takes_jobs 3
synod deploy web --application shop --command sh -c \
  'yes "payment declined" | head -20; exec python3 -m http.server $PORT'
## after: synod route set
visit() { command curl -so /dev/null -H 'Host: shop.example.com' "127.0.0.1:8080$1"; }
eventually "visit / && synod route availability shop.example.com | grep '100 %'"
# Only a terminal gets the table's heading, which has digits and would be compared.
## varies: synod route availability
## after: synod route availability
synod route availability | grep -E '^shop.example.com +shop-web .* 99.9% +100 %'
## sample: objective: 99.9%
## file alerts/requests.yml: ManyClientErrors
## before: synod monitor alerts
while sleep 0.1; do visit /missing; done &
visitor=$!
patience=100 eventually 'synod monitor alerts | grep ManyClientErrors'
## after: synod monitor alerts
stop $visitor
## file alerts/payments.yml: PaymentsDeclined
## after: rules set payments
eventually 'synod monitor alerts | grep "firing.*PaymentsDeclined"'
## sample: log_rules:
