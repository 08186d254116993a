"""Adds a required column without a default, which PostgreSQL refuses."""

from django.db import migrations


class Migration(migrations.Migration):  # type: ignore[misc]
    dependencies = (("orders", "0002_note"),)
    operations = (migrations.RunSQL("ALTER TABLE orders_order ADD customer text NOT NULL"),)
