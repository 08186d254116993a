up --nodes 1 --jobs
takes_jobs 1
synod deploy web --application shop --env GREETING=hello --min-healthy-time 0s \
  --command sh -c 'echo listening; exec python3 -m http.server $PORT'
