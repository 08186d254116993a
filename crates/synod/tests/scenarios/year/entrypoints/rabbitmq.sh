#!/bin/sh
# Runs the command as `rabbitmq`, without Debian's wrapper, which would keep its signals and its output.
set -e
(umask 077 && printf %s "${RABBITMQ_ERLANG_COOKIE:?}" >/var/lib/rabbitmq/.erlang.cookie)
chown -R rabbitmq:rabbitmq /var/lib/rabbitmq
export PATH="/usr/lib/rabbitmq/bin:$PATH" RABBITMQ_LOGS=-
exec gosu rabbitmq "$@"
