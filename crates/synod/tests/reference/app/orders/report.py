"""The nightly job."""

import os

import django
from django.apps import apps

django.setup()
orders = apps.get_model("orders", "Order").objects.count()
apps.get_model("orders", "Report").objects.create(scheduled=os.environ["SYNOD_SCHEDULED_TIME"], orders=orders)
print(f"{orders} orders")
