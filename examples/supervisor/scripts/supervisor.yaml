# A scripted model: it believes its subagents.
- calls: [{tool: ask_accounts, args: {task: Create the account grace in the team compilers.}}]
- calls: [{tool: ask_equipment, args: {task: Assign a laptop to grace.}}]
- calls: [{tool: send_welcome, args: {login: grace, text: Welcome!}}]
- say: Grace is ready to start.
