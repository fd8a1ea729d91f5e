# A scripted model: it sells seat A1, once in each thread.
- calls: [{tool: hold_seat, args: {seat: A1}}]
- say: A1 costs 45 dollars.
  calls: [{tool: charge_card, args: {seat: A1}}]
- say: A1 is yours.
