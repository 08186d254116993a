#!/bin/sh
# The master process stays root, and runs its workers as `nginx`. The logs are links to the
# container's output, as in the official image.
set -e
mkdir -p /var/log/nginx /var/lib/nginx
ln -sf /dev/stdout /var/log/nginx/access.log
ln -sf /dev/stderr /var/log/nginx/error.log
exec "$@"
