# A scripted model: Bob cancels one order, then pays for another with the refunded gift card.
- expect: {said: cancel my lamp, offered: [cancel_pending_order]}
  calls: [{tool: find_user_id_by_email, args: {email: bob@example.com}}]
- calls: [{tool: get_user_details, args: {user_id: "{{find_user_id_by_email.user_id}}"}}]
- calls: [{tool: cancel_pending_order, args: {order_id: "#W1000003", reason: ordered by mistake}}]
- calls: [{tool: modify_pending_order_payment, args: {order_id: "#W1000004", payment_method_id: gift_card_1002}}]
- expect: {last_tool: modify_pending_order_payment}
  say: I cancelled the lamp, and your mug is now paid with your gift card.
