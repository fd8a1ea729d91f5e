"""Print a repository's issues as the server has them: ``python show.py OWNER/NAME``."""

import sys

from issue_tracker import api

issues = api.get(f"{sys.argv[1]}/issues", params={"state": "all"}).raise_for_status().json()
for issue in sorted(issues, key=lambda issue: issue["number"]):
    labels = [label["name"] for label in issue["labels"]]
    print(f"#{issue['number']} {issue['state']}: {issue['title']!r}, {issue['body']!r}", end=", ")
    print(f"labels: {labels}, comments: {issue['comments']}")
