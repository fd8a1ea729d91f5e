# A scripted model: it triages issue 1, and closes issue 2 as a duplicate.
- calls: [{tool: list_issues, args: {repo: team/example}}]
- calls: [{tool: edit_issue, args: {repo: team/example, number: 1, title: Checkout fails}}]
- calls: [{tool: set_labels, args: {repo: team/example, number: 1, labels: [bug]}}]
- calls: [{tool: comment, args: {repo: team/example, number: 1, body: Confirmed.}}]
- calls: [{tool: open_issue, args: {repo: team/example, title: Test the checkout}}]
- calls: [{tool: set_state, args: {repo: team/example, number: 2, state: closed}}]
- say: Issue 1 is triaged, and its duplicate is closed.
