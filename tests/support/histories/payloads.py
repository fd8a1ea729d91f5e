"""Decrypts the payloads of a history, so that a test can read or save them."""

from collections.abc import Iterator

from google.protobuf.message import Message
from temporalio.api.common.v1 import Header, Payload, SearchAttributes
from temporalio.api.history.v1 import MarkerRecordedEventAttributes
from temporalio.common import RawValue
from temporalio.converter import DataConverter


async def decode_payloads(message: Message, converter: DataConverter) -> None:
    """Decrypt, in place, all payloads in a message of Temporal's API, and fetch those that are stored elsewhere."""
    if isinstance(message, SearchAttributes | Header):
        # No codec applies to them.
        return
    if isinstance(message, MarkerRecordedEventAttributes):
        # A marker records a local activity. Only its failure and its result have passed the codec: the SDK's core
        # writes the other details in plain text, which the codec would refuse.
        for part in (message.failure, message.details.get("result")):
            if part is not None:
                await decode_payloads(part, converter)
        return
    for part in _parts_of(message):
        if isinstance(part, Payload):
            (plain,) = await converter.decode([part], [RawValue])
            part.CopyFrom(plain.payload)
        elif isinstance(part, Message):
            await decode_payloads(part, converter)


def _parts_of(message: Message) -> Iterator[object]:
    """Yield the values of a protobuf message's fields that may hold other messages, with lists and maps unpacked."""
    for field, value in message.ListFields():
        if field.message_type is None:
            continue
        if not field.is_repeated:
            yield value
        elif field.message_type.GetOptions().map_entry:
            yield from value.values()
        else:
            yield from value
