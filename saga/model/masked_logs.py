"""Keeps secrets out of logs, whatever handlers the application has configured.

An error of the application's code may quote a secret, as in "no connection to postgres://shop:hunter2@db". A traceback
repeats that text, and those of the error's causes. Such an error reaches a log in two ways:

- Countermand logs it. So our own loggers mask each record, before any handler sees it.
- It ends an activity, and Temporal logs it. So our activities end with a masked copy.
"""

import logging
import traceback

from temporalio.exceptions import ApplicationError
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput, Interceptor
from typing_extensions import override

from countermand.saga.model.activity_inputs import REFUSED
from countermand.saga.model.masking import masked_for_log, masked_refusal


def masking_logger(name: str) -> logging.Logger:
    """One of our loggers, which from now on masks its records. A logger's filter does not apply to its children."""
    logger = logging.getLogger(name)
    logger.addFilter(_mask_record)
    return logger


def _mask_record(record: logging.LogRecord) -> bool:
    """Mask a record in place. One without a secret keeps its arguments and its exception, for error trackers."""
    message = record.getMessage()
    if (masked := masked_for_log(message)) != message:
        record.msg = masked
        record.args = None
    error = record.exc_info[1] if record.exc_info else None
    if error is not None and (text := _masked_traceback(error)):
        record.exc_info = None
        record.exc_text = text
    return True


def _masked_traceback(error: BaseException) -> str | None:
    """An error's traceback with its secrets masked; None if it has none."""
    text = "".join(traceback.format_exception(error)).rstrip()
    masked = masked_for_log(text)
    return None if masked == text else masked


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
            if not is_ours or (text := _masked_traceback(error)) is None:
                raise
            copy = _masked_copy(error)
            # A log shows the note in place of the error's frames and causes.
            copy.add_note(text)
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
