"""Print a customer's orders and gift cards as the database has them: ``python show.py USER_ID``."""

import os
import sys

from sqlalchemy import create_engine, text

ORDERS = text("SELECT order_id, status FROM orders WHERE user_id = :user ORDER BY order_id")
CARDS = text("SELECT payment_method_id, balance FROM payment_methods WHERE user_id = :user AND source = 'gift_card'")

customer = {"user": sys.argv[1]}
with create_engine(os.environ["RETAIL_DESK_DATABASE"]).connect() as database:
    for order, status in database.execute(ORDERS, customer):
        print(f"{order}: {status}")
    for card, cents in database.execute(CARDS, customer):
        print(f"{card}: {cents / 100:.2f} USD")
