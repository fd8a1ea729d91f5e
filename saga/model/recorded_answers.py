"""Answers that a replay would give differently, such as whether the workflow was reset."""

from temporalio import workflow


def recorded_answer(question: str, *, answer: bool) -> bool:
    """The answer that the workflow gave when it first came here; a replay ignores ``answer``.

    A patch's marker records True, and no marker means False. Each question can be asked once.
    """
    return (answer or workflow.unsafe.is_replaying()) and workflow.patched(question)
