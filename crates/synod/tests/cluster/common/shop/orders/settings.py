"""Settings for Django and Celery, from the environment."""

import os

SECRET_KEY = "not a secret"
ALLOWED_HOSTS = ["*"]
INSTALLED_APPS = ["orders"]
ROOT_URLCONF = "orders.views"
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": "127.0.0.1",
        "PORT": os.environ["DB_PORT"],
        "NAME": "postgres",
        "USER": "postgres",
    }
}
# The number of the migration that this release needs.
SCHEMA = int(os.environ["SCHEMA"])

CELERY_BROKER_URL = f"redis://127.0.0.1:{os.environ['REDIS_PORT']}"
CELERY_WORKER_ENABLE_REMOTE_CONTROL = False
# A task stays in Redis until it is done, and the next worker takes over those of a killed one.
CELERY_TASK_ACKS_LATE = True
CELERY_WORKER_PREFETCH_MULTIPLIER = 1
CELERY_BROKER_TRANSPORT_OPTIONS = {"visibility_timeout": 1, "unacked_mutex_expire": 1}
