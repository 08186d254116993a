"""Adds a column that the second release cannot work without."""

from django.db import migrations, models


class Migration(migrations.Migration):  # type: ignore[misc]
    dependencies = (("orders", "0001_initial"),)
    operations = (migrations.AddField("Order", "note", models.TextField(null=True)),)
