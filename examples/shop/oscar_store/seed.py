# pyright: basic, reportMissingImports=false
"""Creates the shop's tables, four products and a voucher."""

from datetime import timedelta

from django.apps import apps
from django.conf import settings
from django.contrib.auth.models import User
from django.core.management import call_command
from django.utils.timezone import now
from oscar.apps.catalogue.models import Product, ProductClass
from oscar.apps.offer.models import Benefit, Condition, ConditionalOffer, Range
from oscar.apps.partner.models import Partner
from oscar.apps.voucher.models import Voucher

PRICE_AND_STOCK = {"lamp": (40, 1000), "rug": (90, 1000), "mug": (8, 1000), "vase": (25, 20)}


def seed() -> None:
    # Creating the tables directly is much faster than running Oscar's migrations.
    settings.MIGRATION_MODULES = {app.label: None for app in apps.get_app_configs()}
    call_command("migrate", run_syncdb=True, verbosity=0)
    User.objects.create(username="warehouse", is_staff=True)

    goods, partner = ProductClass.objects.create(name="Goods"), Partner.objects.create(name="Warehouse")
    for title, (price, stock) in PRICE_AND_STOCK.items():
        product = Product.objects.create(title=title, product_class=goods)
        product.stockrecords.create(partner=partner, partner_sku=title, price=price, num_in_stock=stock)

    everything = Range.objects.create(name="Everything", includes_all_products=True)
    offer = ConditionalOffer.objects.create(
        name="10% off",
        offer_type=ConditionalOffer.VOUCHER,
        condition=Condition.objects.create(range=everything, type=Condition.COUNT, value=1),
        benefit=Benefit.objects.create(range=everything, type=Benefit.PERCENTAGE, value=10),
    )
    offer.vouchers.create(
        name="Welcome",
        code="WELCOME",
        usage=Voucher.ONCE_PER_CUSTOMER,
        start_datetime=now(),
        end_datetime=now() + timedelta(days=3650),
    )
