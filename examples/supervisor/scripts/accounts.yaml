# A scripted model.
- calls: [{tool: create_account, args: {login: grace, team: compilers}}]
- say: The account is created.
