exec "$PYTHON" -m celery --app orders.tasks worker --pool solo --concurrency 1 --loglevel warning \
    --without-gossip --without-mingle --without-heartbeat
