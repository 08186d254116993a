## background: synod demo$
## after: synod demo
patience=100 eventually "grep -q 'Ctrl-C stops the demo' ~/.screen"
## after: synod demo break payment
patience=100 eventually "synod explain | grep 'probably begins at payment'"
# The two callers fail about equally often, so either may come first.
## varies: synod explain$
## before: synod demo repair
synod explain >verdict
grep 'Suspected cause: payment: .* the connection pool is exhausted' verdict
grep 'checkout: .* the call to payment failed' verdict
grep 'shop: .* the call to checkout failed' verdict
grep 'synod errors payment --id f3186043' verdict
