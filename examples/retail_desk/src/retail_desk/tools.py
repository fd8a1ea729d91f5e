"""All tools of the desk."""

from countermand import Toolset
from retail_desk import customers, deliveries, lookups, orders

TOOLS = Toolset(
    customers.modify_user_address,
    customers.transfer_to_human_agents,
    deliveries.return_delivered_order_items,
    deliveries.exchange_delivered_order_items,
    lookups.find_user_id_by_email,
    lookups.find_user_id_by_name_zip,
    lookups.get_user_details,
    lookups.get_order_details,
    lookups.get_product_details,
    lookups.get_item_details,
    lookups.list_all_product_types,
    orders.cancel_pending_order,
    orders.modify_pending_order_address,
    orders.modify_pending_order_payment,
    orders.modify_pending_order_items,
)
