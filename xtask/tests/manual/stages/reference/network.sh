needs dig
up
## before: curl 127.0.0.1:8080/web/
eventually 'test $(curl 127.0.0.1:8404 | grep -c "gets requests") = 2'
## file pages.py: serve_forever
## before: 8080/pages/
eventually 'curl 127.0.0.1:8404 | grep -A1 ^pages | grep "gets requests"'
## background: --tcp
## after: --tcp
eventually ': </dev/tcp/127.0.0.1/5432'
## before: explain request
curl -H 'X-Request-Id: 52beec0f8d4c31aa' 127.0.0.1:8080/web/
## varies: explain request
## varies: curl 127.0.0.1:8404
## sample: The containers' range is
