"""The web tier."""

from django.conf import settings
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.http import FileResponse, Http404, HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404
from django.urls import re_path

from orders.models import Order
from orders.tasks import ship


def home(_: HttpRequest) -> HttpResponse:
    return HttpResponse(f"<h1>Shop</h1><p>release {settings.RELEASE}, {Order.objects.count()} orders</p>")


def place_order(request: HttpRequest) -> HttpResponse:
    """Returns the order's ID once its row is committed and its task is queued."""
    order = Order.objects.create()
    ship.delay(order.id, request.body.decode())
    return HttpResponse(str(order.id))


def order_status(_: HttpRequest, number: str) -> HttpResponse:
    return HttpResponse("shipped" if get_object_or_404(Order, id=number).shipped else "placed")


def upload(request: HttpRequest, name: str) -> HttpResponse:
    """Stores the body of a POST and returns the file's name, or returns a stored file."""
    if request.method == "POST":
        return HttpResponse(default_storage.save(name, ContentFile(request.read())))
    if not default_storage.exists(name):
        raise Http404
    return FileResponse(default_storage.open(name))


urlpatterns = [
    re_path("^$", home),
    re_path(r"^orders/(\d+)$", order_status),
    re_path(r"^uploads/(\w[\w.]*)$", upload),
    re_path("orders$", place_order),
    re_path("up$", lambda _: HttpResponse("up")),
]
