cat >shop.yml <<'FILE'
groups:
  - name: shop
    interval: 15s
    rules:
      - alert: FewOrders
        expr: sum(increase(orders_total[10m])) < 5
        for: 5m
FILE
cat >payments.yml <<'FILE'
groups:
  - name: payments
    rules:
      - alert: PaymentsDeclined
        expr: sum by (service) (count_over_time({application="shop"} |= "declined" [5m])) > 10
FILE
cat >hosts.yml <<'FILE'
scrape_configs:
  - job_name: node
    static_configs:
      - targets: [10.0.0.5:9100, 10.0.0.6:9100]
FILE
up --nodes 1
## sample: log_rules:
## after: synod monitor retention show
eventually 'synod monitor retention show | grep 90d'
eventually 'synod monitor targets | grep 10.0.0.5'
eventually 'synod monitor rules list | grep PaymentsDeclined'
