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
        "HOST": os.environ.get("DB_HOST", "127.0.0.1"),
        "PORT": os.environ.get("DB_PORT", "5432"),
        "NAME": "postgres",
        "USER": "postgres",
        "PASSWORD": os.environ.get("DB_PASSWORD", ""),
    }
}
# The number of the migration that this release needs.
SCHEMA = int(os.environ["SCHEMA"])
RELEASE = os.environ.get("RELEASE", "1")
MEDIA_ROOT = "/uploads"
if "UPLOADS_BUCKET" in os.environ:
    BUCKET = {"bucket_name": os.environ["UPLOADS_BUCKET"]}
    STORAGES = {"default": {"BACKEND": "storages.backends.s3.S3Storage", "OPTIONS": BUCKET}}
# Without a provider, orders are only marked as shipped.
PROVIDER_URL = os.environ.get("PROVIDER_URL")
# By default, Django logs a view's exceptions only with DEBUG.
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"stderr": {"class": "logging.StreamHandler"}},
    "loggers": {"django.request": {"handlers": ["stderr"], "level": "ERROR"}},
}

REDIS_HOST = os.environ.get("REDIS_HOST", "127.0.0.1")
CELERY_BROKER_URL = f"redis://{REDIS_HOST}:{os.environ.get('REDIS_PORT', '6379')}"
CELERY_WORKER_ENABLE_REMOTE_CONTROL = False
# A task stays in Redis until it is done, and the next worker takes over those of a killed one.
CELERY_TASK_ACKS_LATE = True
CELERY_WORKER_PREFETCH_MULTIPLIER = 1
CELERY_BROKER_TRANSPORT_OPTIONS = {"visibility_timeout": 1, "unacked_mutex_expire": 1}
