"""Encryption of payloads: keys and their rotation, data stored in plain text, and failure messages."""

import base64
import json
import os
import uuid
from collections.abc import AsyncGenerator
from contextlib import closing
from datetime import timedelta
from pathlib import Path

import pytest
from temporalio.api.common.v1 import Payload
from temporalio.api.failure.v1 import Failure
from temporalio.client import Client
from temporalio.converter import (
    DataConverter,
    DefaultFailureConverter,
    DefaultFailureConverterWithEncodedAttributes,
    WorkflowSerializationContext,
)

from countermand import CountermandError, SagaState
from countermand.payloads.converter import data_converter
from countermand.payloads.encryption import (
    KEY_FILE,
    KEY_VARIABLE,
    AesGcmCipher,
    EncryptingCodec,
    EncryptionError,
    key_id_of,
    load_cipher,
)
from countermand.runtime.worker import build_worker
from countermand.saga.audit.entries import SagaAuditEntries
from countermand.saga.audit.keys import create_development_key
from countermand.saga.audit.log import LOG_FILE, AuditLog
from countermand.saga.history.extract import failure_message
from countermand.saga.model.default_timeouts import APPEND, RETRY_ACTIVITY, RetryActivityInput
from countermand.saga.model.ids import AUDIT
from countermand.saga.recovery.saga_reader import read_saga
from countermand.testing import until
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from tests.support.audit.trails import order
from tests.support.histories.divergences import find_divergences
from tests.support.histories.files import export_histories
from tests.support.plans import PlansPlugin
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.planned_orders import ORDER_PLAN
from tests.support.servers.namespaces import new_namespace
from tests.support.toolset import SHARED

OLD, NEW = os.urandom(32), os.urandom(32)


def written(*keys: bytes) -> str:
    return "\n".join(base64.b64encode(key).decode() for key in keys)


def test_a_key_is_read_from_the_environment_or_else_from_the_state_folder(tmp_path: Path) -> None:
    assert load_cipher(tmp_path, {}) is None
    (tmp_path / KEY_FILE).write_text(written(OLD))
    stored, given = load_cipher(tmp_path, {}), load_cipher(tmp_path, {KEY_VARIABLE: written(NEW)})

    assert stored is not None
    assert given is not None
    assert AesGcmCipher([OLD]).decrypt(stored.encrypt(b"x")) == b"x"
    assert AesGcmCipher([NEW]).decrypt(given.encrypt(b"x")) == b"x"


@pytest.mark.parametrize("key", ["too short", written(b"x" * 16), "é" * 44])
def test_an_invalid_key_is_rejected_without_repeating_it(tmp_path: Path, key: str) -> None:
    with pytest.raises(EncryptionError, match="openssl rand -base64 32") as caught:
        load_cipher(tmp_path, {KEY_VARIABLE: key})
    assert key not in str(caught.value)


def test_after_a_key_rotation_the_newest_key_encrypts_and_all_decrypt() -> None:
    before, after = AesGcmCipher([OLD]), AesGcmCipher([NEW, OLD])

    assert after.decrypt(before.encrypt(b"x")) == b"x"
    with pytest.raises(EncryptionError, match=f"add that key to {KEY_VARIABLE}"):
        before.decrypt(after.encrypt(b"x"))


async def test_a_payload_names_its_key_and_an_error_names_the_missing_one() -> None:
    (plain,) = DataConverter.default.payload_converter.to_payloads(["x"])
    new = AesGcmCipher([NEW, OLD])
    (stored,) = await EncryptingCodec(new).encode([plain])

    assert new.key_ids == (*AesGcmCipher([NEW]).key_ids, *AesGcmCipher([OLD]).key_ids)
    assert key_id_of(stored) == new.key_ids[0]
    with pytest.raises(EncryptionError, match=new.key_ids[0]):
        await EncryptingCodec(AesGcmCipher([OLD])).decode([stored])


async def test_a_payload_from_before_key_ids_is_read() -> None:
    (plain,) = DataConverter.default.payload_converter.to_payloads(["x"])
    stored = Payload(
        metadata={"encoding": b"binary/encrypted"}, data=AesGcmCipher([OLD]).encrypt(plain.SerializeToString())
    )

    assert await EncryptingCodec(AesGcmCipher([NEW, OLD])).decode([stored]) == [plain]


def test_modified_ciphertext_is_rejected() -> None:
    stored = bytearray(AesGcmCipher([OLD]).encrypt(b"pay 100"))
    stored[-1] ^= 1
    with pytest.raises(EncryptionError):
        AesGcmCipher([OLD]).decrypt(bytes(stored))


@pytest.fixture
async def without_key(temporal_local: Client) -> Client:
    """A client without a payload key. Its namespace is its own, since other tests read all sagas of the common one."""
    return await new_namespace(temporal_local, retention=timedelta(days=1))


@pytest.fixture
async def encrypted(without_key: Client, world: WorldUnderTest) -> AsyncGenerator[DemoEnv]:
    """A worker and a client with a payload key."""
    plugin = PlansPlugin(SHARED, cipher=AesGcmCipher([OLD]))
    client = await Client.connect(
        without_key.service_client.config.target_host, namespace=without_key.namespace, plugins=[plugin]
    )
    env = DemoEnv(client=client, task_queue=f"encrypted-{uuid.uuid4().hex[:8]}", world=world, visibility=False)
    async with providers_at(world.url), build_worker(env.client, task_queue=env.task_queue):
        yield env


async def test_a_failed_saga_can_be_read_and_replayed_only_with_the_key(
    encrypted: DemoEnv, without_key: Client
) -> None:
    await encrypted.world.fault("payments.capture", "decline")
    report = await encrypted.run_plan(*ORDER_PLAN)
    assert report.state is SagaState.COMPENSATED

    steps = (await read_saga(encrypted.client, report.id)).steps
    (failed,) = [step for step in steps if step.tool == "capture_payment"]
    assert "declined" in failed.message
    history = await without_key.get_workflow_handle(report.id).fetch_history()
    stored = json.dumps(history.to_json_dict())
    assert "declined" not in stored
    assert "Encoded failure" in stored
    with pytest.raises(EncryptionError, match=f"set {KEY_VARIABLE}"):
        await read_saga(without_key, report.id)
    with pytest.raises(EncryptionError, match=f"set {KEY_VARIABLE}"):
        await without_key.get_workflow_handle(report.id).result()

    histories = await export_histories(encrypted.client, report.id)
    assert [step.message for step in await histories.runs[0].steps(SHARED)] == [step.message for step in steps]
    assert await find_divergences(histories, SHARED) == []


async def test_unencrypted_payloads_are_read_only_during_a_migration(temporal_local: Client) -> None:
    payloads = temporal_local.data_converter.payload_converter.to_payloads(["x"])
    assert await EncryptingCodec(AesGcmCipher([OLD]), accept_plain=True).decode(payloads) == payloads
    with pytest.raises(EncryptionError, match="COUNTERMAND_ACCEPT_PLAIN_PAYLOADS"):
        await EncryptingCodec(AesGcmCipher([OLD])).decode(payloads)


async def test_the_servers_own_note_about_a_cancelled_activity_is_read_but_is_no_signal() -> None:
    note = Payload(metadata={"encoding": b"json/plain"}, data=b'"ACTIVITY_ID_NOT_STARTED"')
    codec = EncryptingCodec(AesGcmCipher([os.urandom(32)]))
    in_workflow = codec.with_context(WorkflowSerializationContext(namespace="n", workflow_id="w"))

    assert await codec.decode([note]) == [note]
    assert await in_workflow.decode([note]) != [note]


async def test_an_outage_of_the_database_is_reported_as_that(without_key: Client, tmp_path: Path) -> None:
    create_development_key(tmp_path)
    with closing(AuditLog.in_folder(tmp_path)) as log:
        plugin = PlansPlugin(SHARED, cipher=AesGcmCipher([OLD]), audit=log)
        host = without_key.service_client.config.target_host
        client = await Client.connect(host, namespace=without_key.namespace, plugins=[plugin])
        log.engine.dispose()
        (tmp_path / LOG_FILE).unlink()
        (tmp_path / LOG_FILE).mkdir()
        entries = SagaAuditEntries(saga_id="a", entries=tuple(order("a"))).model_dump(mode="json")
        append = RetryActivityInput(activity=APPEND, args=(entries, None))

        async def last_failure() -> str:
            attempts = (await handle.describe()).raw_description.pending_activities
            failures = [attempt.last_failure for attempt in attempts if attempt.HasField("last_failure")]
            return await failure_message(client.data_converter, failures[0]) if failures else ""

        async with build_worker(client, task_queue="outage"):
            handle = await client.start_workflow(RETRY_ACTIVITY, append, id=f"{AUDIT}a", task_queue="outage")
            await until(last_failure)
            assert "audit.db is unavailable: unable to open database file" in await last_failure()
            await handle.terminate()


@pytest.mark.parametrize("cipher", [None, AesGcmCipher([NEW])])
def test_a_failure_converter_of_the_user_is_refused(cipher: AesGcmCipher | None) -> None:
    class OwnFailures(DefaultFailureConverter):
        """It would store a failure's text as it is."""

    with pytest.raises(CountermandError, match="OwnFailures"):
        data_converter(cipher, DataConverter(failure_converter_class=OwnFailures))


async def test_temporals_converter_that_encodes_failures_masks_them_too() -> None:
    converter = data_converter(
        None, DataConverter(failure_converter_class=DefaultFailureConverterWithEncodedAttributes)
    )
    failure = Failure()

    await converter.encode_failure(ValueError("card 4242424242424242 was declined"), failure)

    assert failure.message == "Encoded failure"
    assert b"was declined" in failure.encoded_attributes.data
    assert b"4242424242424242" not in failure.SerializeToString()
