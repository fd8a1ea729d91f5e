"""Failure converters that remove secrets from failures and limit their size.

Temporal stores a failure's message and stack trace in plain text.
"""

from temporalio.api.failure.v1 import Failure
from temporalio.converter import DefaultFailureConverter, PayloadConverter
from typing_extensions import override

from countermand.saga.model.activity_inputs import REFUSED
from countermand.saga.model.masking import masked_for_log, masked_refusal
from countermand.saga.model.sizes import truncated

_MESSAGE_BYTES, _STACK_BYTES = 4_000, 8_000
_CAUSES_BYTES, _DETAILS_BYTES = 100_000, 1_000_000
_READ = 100_000
"""The parts of a failure that are kept, and the characters searched for secrets. Temporal limits a payload to 2 MB."""


class MaskingFailureConverter(DefaultFailureConverter):
    """Masks secrets in messages and stack traces, including those of causes, and truncates them."""

    @override
    def to_failure(self, exception: BaseException, payload_converter: PayloadConverter, failure: Failure) -> None:
        super().to_failure(exception, payload_converter, failure)
        # A refusal is meant for the user, and may name their address.
        mask = masked_refusal if failure.application_failure_info.type == REFUSED else masked_for_log
        failure.message = truncated(mask(failure.message[:_READ]), _MESSAGE_BYTES)
        failure.stack_trace = truncated(masked_for_log(failure.stack_trace[:_READ]), _STACK_BYTES)
        if failure.cause.ByteSize() > _CAUSES_BYTES:
            failure.ClearField("cause")
        if failure.application_failure_info.details.ByteSize() > _DETAILS_BYTES:
            failure.application_failure_info.ClearField("details")


class EncodingFailureConverter(MaskingFailureConverter):
    """Also moves the masked text into the attributes that a payload codec encrypts."""

    @override
    def to_failure(self, exception: BaseException, payload_converter: PayloadConverter, failure: Failure) -> None:
        super().to_failure(exception, payload_converter, failure)
        words = {"message": failure.message, "stack_trace": failure.stack_trace}
        failure.encoded_attributes.CopyFrom(payload_converter.to_payloads([words])[0])
        failure.message, failure.stack_trace = "Encoded failure", ""
