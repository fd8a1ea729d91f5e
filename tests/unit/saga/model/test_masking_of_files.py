"""A file that people commit has no secret, in whichever form a tool has returned it."""

import json

import pytest
from pydantic import JsonValue

from countermand.saga.model.masking import SECRET, masked_for_file

HIDDEN = "hunter2hunter2"

WITH_SECRET: list[JsonValue] = [
    f"Authorization: Token {HIDDEN}",
    f"Proxy-Authorization: SSWS {HIDDEN}",
    f'Authorization: Digest username="ada", response="{HIDDEN}"',
    f"Cookie: theme=dark; sid={HIDDEN}",
    f"https://files.example.com/x?X-Amz-Signature={HIDDEN}",
    f"https://blob.example.com/x?sv=1&sig={HIDDEN}",
    f"https://maps.example.com/x?key={HIDDEN}",
    f"https://example.com/?next=%3Fpassword%3D{HIDDEN}",
    f"https://{HIDDEN}@git.example.com/x",
    f"postgresql://ada:a/{HIDDEN}@db/x",
    f"redis://ada:a@{HIDDEN}@db/0",
    f"curl -u ada:{HIDDEN} example.com",
    f"login --db-password {HIDDEN}",
    f"<password>{HIDDEN}</password>",
    f"password    = 'two {HIDDEN}'",
    f'password="cut off {HIDDEN}',
    f"token=b'{HIDDEN}'",
    f"- name: DB_PASSWORD\n  value: {HIDDEN}",
    f"-----BEGIN PGP PRIVATE KEY BLOCK-----\n{HIDDEN}",
    {"password": f'a"{HIDDEN}'},
    {"headers": [["accept", "*/*"], ["x-api-key", HIDDEN]]},
    {"argv": ["login", "--password", HIDDEN]},
    {"headers": [{"name": "Authorization", "value": HIDDEN}]},
    {"credentials": {"user": "ada", "value": HIDDEN}},
    {"secrets": [{"db": {"url": "a]", "main": HIDDEN}}]},
    {"cookies": {"sid": HIDDEN}},
    {"auth": ["ada", HIDDEN]},
    {"SecretString": HIDDEN},
    {"signing_key": HIDDEN},
    {f"sk_live_{HIDDEN}00": "active", f"sk_live_{HIDDEN}01": "revoked"},
    # Only detect-secrets knows these.
    f"sent with SG.{HIDDEN:a<22}.{'b' * 43}",
    f"posted to https://hooks.slack.com/services/T0001/B0001/{HIDDEN}",
    f"{'x ' * 250}bot 123456789:{HIDDEN:a<35}",
]


@pytest.mark.parametrize("value", WITH_SECRET, ids=range(len(WITH_SECRET)))
def test_a_secret_is_masked_in_a_value_and_in_the_text_that_a_model_gets(value: JsonValue) -> None:
    as_texts = [] if isinstance(value, str) else [json.dumps(value), repr(value)]
    for form in (value, *as_texts):
        once = masked_for_file(form)

        assert HIDDEN not in json.dumps(once)
        # A replay masks the recorded values again, and compares them.
        assert masked_for_file(once) == once


@pytest.mark.parametrize(
    "value",
    [
        {"authorization": {"id": "auth_1", "amount": 500}},
        {"usage": {"input_tokens": 5, "input_token_details": {"cache_read": 2}}},
        {"id": "call_9fZq3LkX7bWm2RtY8cVn4HdJ", "key": "run-56e4cd570c7d47539399622721e66920:5e6f7a8b:1"},
        {"name": "city", "value": "Oslo", "author": "Ada", "ip": "8.8.8.8"},
        '{"name": "get_token", "city": "Oslo"}',
        "see https://example.com:8080/users/@ada",
    ],
)
def test_what_a_replay_needs_is_kept(value: JsonValue) -> None:
    assert masked_for_file(value) == value


def test_json_in_a_text_stays_valid() -> None:
    text = json.dumps({"credentials": {"value": HIDDEN}, "password": "", "city": "Oslo"})

    assert json.loads(str(masked_for_file(text))) == {"credentials": {"value": SECRET}, "password": "", "city": "Oslo"}
