## background: synod demo$
## after: synod demo
patience=100 eventually "grep -q 'Ctrl-C stops the demo' ~/.screen"
## after: synod demo break payment
patience=100 eventually "synod explain | grep 'probably begins at payment'"
