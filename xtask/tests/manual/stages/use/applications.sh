up --nodes 1
