"""Creates the tables."""

from django.db import migrations, models


class Migration(migrations.Migration):  # type: ignore[misc]
    operations = (
        migrations.CreateModel(
            "Order", [("id", models.AutoField(primary_key=True)), ("shipped", models.BooleanField(default=False))]
        ),
        migrations.CreateModel(
            "Report",
            [
                ("id", models.AutoField(primary_key=True)),
                ("scheduled", models.TextField()),
                ("orders", models.IntegerField()),
            ],
        ),
    )
