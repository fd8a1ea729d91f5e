# A scripted model: Bob wants to cancel two orders or neither, and the second has been processed already.
- calls: [{tool: find_user_id_by_email, args: {email: bob@example.com}}]
- calls: [{tool: cancel_pending_order, args: {order_id: "#W1000003", reason: no longer needed}}]
- calls: [{tool: cancel_pending_order, args: {order_id: "#W1000006", reason: no longer needed}}]
- calls: [{tool: abort_transaction, args: {reason: the chair can't be cancelled}}]
- say: The chair is on its way, so I have kept both orders.
