"""The codec server, as Temporal's web UI and command line call it."""

import os

import pytest
from google.protobuf.json_format import MessageToDict, ParseDict
from starlette.testclient import TestClient
from temporalio.api.common.v1 import Payloads
from temporalio.converter import DataConverter

from countermand.payloads.encryption import AesGcmCipher, EncryptingCodec
from countermand.servers.codec import codec_app

TOKEN, UI = "a token", "http://127.0.0.1:8233"
CODEC = EncryptingCodec(AesGcmCipher([os.urandom(32)]))
PLAIN = Payloads(payloads=DataConverter.default.payload_converter.to_payloads(["an order"]))


@pytest.fixture
def server() -> TestClient:
    return TestClient(codec_app(CODEC, TOKEN, [UI]))


async def encrypted(codec: EncryptingCodec = CODEC) -> dict[str, object]:
    return MessageToDict(Payloads(payloads=await codec.encode(PLAIN.payloads)))


@pytest.mark.parametrize(
    ("path", "headers"), [(f"/{TOKEN}/decode", {}), ("/decode", {"Authorization": f"Bearer {TOKEN}"})]
)
async def test_with_the_token_payloads_are_decrypted(server: TestClient, path: str, headers: dict[str, str]) -> None:
    answer = server.post(path, json=await encrypted(), headers={**headers, "Origin": UI})

    assert answer.headers["access-control-allow-origin"] == UI
    assert ParseDict(answer.json(), Payloads()) == PLAIN


async def test_what_the_ui_sends_is_encrypted(server: TestClient) -> None:
    answer = server.post(f"/{TOKEN}/encode", json=MessageToDict(PLAIN))

    assert await CODEC.decode(ParseDict(answer.json(), Payloads()).payloads) == list(PLAIN.payloads)


@pytest.mark.parametrize(
    ("path", "headers"),
    [("/decode", {}), ("/wrong/decode", {}), ("/decode", {"Authorization": "Bearer wrong"})],
)
async def test_without_the_token_nothing_is_decrypted(server: TestClient, path: str, headers: dict[str, str]) -> None:
    answer = server.post(path, json=await encrypted(), headers=headers)

    assert (answer.status_code, answer.json()) == (401, {"message": "the token is missing or wrong"})


async def test_other_websites_may_not_read_the_answer(server: TestClient) -> None:
    answer = server.post(f"/{TOKEN}/decode", json=await encrypted(), headers={"Origin": "http://evil.example"})

    assert "access-control-allow-origin" not in answer.headers


async def test_a_payload_of_an_unknown_key_is_an_error_with_its_id(server: TestClient) -> None:
    other = AesGcmCipher([os.urandom(32)])

    answer = server.post(f"/{TOKEN}/decode", json=await encrypted(EncryptingCodec(other)))

    assert answer.status_code == 400
    assert other.key_ids[0] in answer.json()["message"]


def test_a_request_that_is_not_payloads_is_an_error(server: TestClient) -> None:
    assert server.post(f"/{TOKEN}/decode", content=b"no JSON").status_code == 400
