"""The tables."""

from django.conf import settings
from django.db import models


class Order(models.Model):  # type: ignore[misc]
    shipped = models.BooleanField(default=False)
    if settings.SCHEMA >= 2:
        note = models.TextField(null=True)


class Report(models.Model):  # type: ignore[misc]
    scheduled = models.TextField()
    orders = models.IntegerField()
