"""The workflows and activities that a worker needs for batches. A line is a turn, so it needs those of chats too."""

from countermand.agents.batch.dispatch import dispatch_lines
from countermand.agents.batch.workflow import BatchWorkflow

WORKFLOWS = (BatchWorkflow,)
ACTIVITIES = (dispatch_lines,)
