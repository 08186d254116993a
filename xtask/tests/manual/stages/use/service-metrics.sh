up --jobs
takes_jobs 3
synod deploy web --command sh -c 'exec python3 -m http.server $PORT'
## after: synod_service_requests_total
# A rate needs two reports of the balancer.
eventually "curl 127.0.0.1:8080/web/ && python example.python | grep -E '^0@n[1-3] .*[1-9]'"
## sample: largest holder
