"""The data converter of Countermand's clients and workers."""

import dataclasses

from google.protobuf.message import Message
from temporalio.api.common.v1 import Header, Payload, SearchAttributes
from temporalio.api.history.v1 import MarkerRecordedEventAttributes
from temporalio.common import RawValue
from temporalio.contrib.pydantic import PydanticJSONPlainPayloadConverter
from temporalio.converter import CompositePayloadConverter, DataConverter, DefaultFailureConverter

from countermand.cache.encoding import Cipher
from countermand.payloads.encryption import EncryptingCodec, UnencryptedPayloadConverter
from countermand.payloads.failure_masking import EncodingFailureConverter, MaskingFailureConverter


def data_converter(
    cipher: Cipher | None, given: DataConverter | None = None, *, accept_plain: bool = False
) -> DataConverter:
    """The client's converter with pydantic payloads and masked failures. An existing payload codec is kept.

    With a cipher, failures are encrypted like payloads, and plain payloads are refused unless ``accept_plain``.
    """
    converter = given or DataConverter()
    if not _carries_models(converter):
        converter = dataclasses.replace(converter, payload_converter_class=UnencryptedPayloadConverter)
    if converter.failure_converter_class is DefaultFailureConverter:
        converter = dataclasses.replace(converter, failure_converter_class=MaskingFailureConverter)
    if converter.payload_codec is not None or cipher is None:
        return converter
    return dataclasses.replace(
        converter,
        failure_converter_class=EncodingFailureConverter,
        payload_codec=EncryptingCodec(cipher, accept_plain=accept_plain),
    )


def _carries_models(converter: DataConverter) -> bool:
    """Whether payloads can be pydantic models, also with the converter of another SDK's plugin."""
    made = converter.payload_converter_class()
    converters = made.converters.values() if isinstance(made, CompositePayloadConverter) else ()
    return any(isinstance(converter, PydanticJSONPlainPayloadConverter) for converter in converters)


async def decode_payloads(message: Message, converter: DataConverter) -> None:
    """Decrypt, in place, all payloads in a message of Temporal's API, and fetch those that are stored elsewhere."""
    if isinstance(message, SearchAttributes | Header):
        # No codec applies to them.
        return
    if isinstance(message, MarkerRecordedEventAttributes):
        # The SDK's core writes the other details of a marker, without the codec.
        for part in (message.failure, message.details.get("result")):
            if part is not None:
                await decode_payloads(part, converter)
        return
    for field, value in message.ListFields():
        if field.message_type is None:
            continue
        entries = field.message_type.fields_by_name.get("value") if field.message_type.GetOptions().map_entry else None
        parts = (value.values() if entries else value) if field.is_repeated else (value,)
        for part in parts:
            if isinstance(part, Payload):
                (plain,) = await converter.decode([part], [RawValue])
                part.CopyFrom(plain.payload)
            elif isinstance(part, Message):
                await decode_payloads(part, converter)
