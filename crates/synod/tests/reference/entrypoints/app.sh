#!/bin/sh
# Gives the uploads to `app`, and runs the command as that user.
set -e
mkdir -p /uploads
chown app:app /uploads
exec /usr/bin/setpriv --reuid app --regid app --clear-groups "$@"
