## background: synod demo
## after: synod demo
patience=120 eventually "curl -sf http://127.0.0.1:8080/shop/"
## after: synod demo break payment
patience=120 eventually "synod explain | grep 'at payment'"
