"""The web tier."""

from django.http import HttpRequest, HttpResponse
from django.urls import re_path

from orders.models import Order
from orders.tasks import ship


def place_order(request: HttpRequest) -> HttpResponse:
    """Returns the order's ID once its row is committed and its task is queued."""
    order = Order.objects.create()
    ship.delay(order.id, request.body.decode())
    return HttpResponse(str(order.id))


urlpatterns = [re_path("orders$", place_order), re_path("up$", lambda _: HttpResponse("up"))]
