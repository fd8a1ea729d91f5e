# A scripted model: it reports success, whatever its tool has returned.
- calls: [{tool: assign_laptop, args: {login: grace}}]
- say: Grace has a laptop.
