up --jobs
takes_jobs 3
## file compose.yaml: name: shop
## before: import subprocess
# The registry may need a moment longer than the nodes.
eventually synod deploy compose.yaml --dry-run --anyway
