exec "$PYTHON" -m gunicorn --bind "127.0.0.1:$PORT" --threads 2 'django.core.wsgi:get_wsgi_application()'
