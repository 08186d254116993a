up --nodes 1
eventually curl 127.0.0.1:8500/v1/status/leader
