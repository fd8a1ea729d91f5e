"""Keeps secrets out of logs, whatever handlers the application has configured.

An error of the application's code may quote a secret, as in "no connection to postgres://shop:hunter2@db". A traceback
repeats that text, and those of the error's causes. Such an error reaches a log in two ways:

- Countermand logs it. So our own loggers mask each record, before any handler sees it.
- It ends an activity, and Temporal logs it. So our activities end with a masked copy.
"""

import logging
import traceback
from typing import override

from temporalio.exceptions import ApplicationError
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput, Interceptor

from countermand.saga.model.activity_inputs import REFUSED
from countermand.saga.model.masking import masked_for_log, masked_refusal


def masking_logger(name: str) -> logging.Logger:
    """One of our loggers, which from now on masks its records. A logger's filter does not apply to its children."""
    logger = logging.getLogger(name)
    logger.addFilter(_mask_record)
    return logger


def _mask_record(record: logging.LogRecord) -> bool:
    """Mask a record in place. Its exception becomes a text, so that no handler can format the original."""
    record.msg = masked_for_log(record.getMessage())
    record.args = None
    if record.exc_info:
        record.exc_text = masked_for_log(logging.Formatter().formatException(record.exc_info))
        record.exc_info = None
    return True


class ActivityErrorMasker(Interceptor):
    """Masks the errors of Countermand's activities before Temporal logs them. It leaves the application's alone."""

    @override
    def intercept_activity(self, next: ActivityInboundInterceptor) -> ActivityInboundInterceptor:
        return _MaskingInbound(next)


class _MaskingInbound(ActivityInboundInterceptor):
    @override
    async def execute_activity(self, input: ExecuteActivityInput) -> object:
        try:
            return await super().execute_activity(input)
        except Exception as error:
            is_ours = input.fn.__module__.startswith("countermand.")
            text = "".join(traceback.format_exception(error)).rstrip()
            if not is_ours or (masked := masked_for_log(text)) == text:
                raise
            copy = _masked_copy(error)
            # A log shows the note in place of the error's frames and causes.
            copy.add_note(masked)
            raise copy from None


def _masked_copy(error: Exception) -> ApplicationError:
    """An error that means the same to a workflow."""
    if not isinstance(error, ApplicationError):
        return ApplicationError(masked_for_log(str(error)), type=type(error).__name__)
    # A refusal is shown to the user, and may have to name their address.
    mask = masked_refusal if error.type == REFUSED else masked_for_log
    return ApplicationError(
        mask(error.message),
        *error.details,
        type=error.type,
        non_retryable=error.non_retryable,
        next_retry_delay=error.next_retry_delay,
        category=error.category,
    )
