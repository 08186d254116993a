#!/bin/sh
# Gives the data directory to `redis`, and runs the command as that user.
set -e
chown -R redis:redis .
exec gosu redis "$@"
