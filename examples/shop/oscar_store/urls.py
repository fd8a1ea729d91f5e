# pyright: basic, reportMissingImports=false
"""Oscar's API, and what it lacks: a stock check at checkout, removing a voucher, cancelling and shipping."""

from django.dispatch import receiver
from django.shortcuts import get_object_or_404
from django.urls import include, path
from oscar.apps.order.exceptions import InvalidOrderStatus
from oscar.apps.order.models import Order
from oscar.apps.order.processing import EventHandler
from oscar.apps.order.signals import order_placed
from oscarapi.basket.operations import get_basket
from rest_framework.decorators import api_view, permission_classes
from rest_framework.exceptions import NotAcceptable
from rest_framework.permissions import IsAdminUser
from rest_framework.request import Request
from rest_framework.response import Response


@receiver(order_placed)
def refuse_overselling(order: Order, **_: object) -> None:
    """Roll a checkout back if its goods have sold out. Oscar's API checks stock only when a product is added."""
    for line in order.lines.all():
        if line.stockrecord.net_stock_level < 0:
            raise NotAcceptable(f"the {line.title} has sold out")


@api_view(["GET", "DELETE"])
def voucher(request: Request, code: str) -> Response:
    """Say whether the basket has a voucher, or remove it. Oscar's API shows only those that give a discount now."""
    vouchers = get_basket(request, prepare=False).vouchers
    if request.method == "DELETE":
        vouchers.remove(*vouchers.filter(code__iexact=code))
    return Response({"applied": vouchers.filter(code__iexact=code).exists()})


@api_view(["POST"])
def cancel(request: Request, number: str) -> Response:
    """Reverse a checkout: cancel the order, and put its goods and vouchers back into the customer's basket."""
    order = get_object_or_404(Order.objects.select_for_update(), number=number, user=request.user)
    if order.status != "Cancelled":
        _set_status(order, "Cancelled")
        get_basket(request, prepare=False).merge(order.basket)
    return Response({"number": number})


@api_view(["POST"])
@permission_classes([IsAdminUser])
def status(request: Request, number: str) -> Response:
    """Advance an order, as the warehouse does."""
    order = get_object_or_404(Order.objects.select_for_update(), number=number)
    if order.status != request.data["status"]:
        _set_status(order, request.data["status"])
    return Response({"status": order.status})


def _set_status(order: Order, new_status: str) -> None:
    try:
        order.set_status(new_status)
    except InvalidOrderStatus as error:
        raise NotAcceptable(str(error)) from error
    if new_status == "Shipped":
        EventHandler().consume_stock_allocations(order)
    elif new_status == "Cancelled":
        EventHandler().cancel_stock_allocations(order)
        order.voucherapplication_set.all().delete()


urlpatterns = [
    path("api/basket/vouchers/<code>/", voucher),
    path("api/orders/<number>/cancel/", cancel),
    path("api/orders/<number>/status/", status),
    path("api/", include("oscarapi.urls")),
]
