up --nodes 1 --jobs
takes_jobs 1
synod deploy web --application shop --env GREETING=hello --min-healthy-time 0s \
  --command sh -c 'exec python3 -m http.server $PORT'
## sample: failure_action: rollback
