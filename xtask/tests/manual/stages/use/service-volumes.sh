up --jobs
takes_jobs 3
# The program refuses a GET, which shows that the balancer reaches it and leaves the count as it is.
is_reached() { command curl -s 127.0.0.1:8080/counter/ | grep 'Unsupported method'; }
## file counter.py: class Counter
## before: -X POST
eventually is_reached
## after: -X POST
grep -qx 1 ~/.screen
## before: -X POST
eventually is_reached
## after: -X POST
grep -qx 2 ~/.screen
