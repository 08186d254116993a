"""A small Django shop. Each order is a row in PostgreSQL, and a Celery task ships it."""
