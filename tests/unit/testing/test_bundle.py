"""A bundle is checked for keys when it is written, whichever process has recorded its runs."""

from pathlib import Path

from countermand.agents.langgraph.transaction.run_recorder import RecordedToolCall
from countermand.saga.model.masking import SECRET
from countermand.saga.model.serialization import EXACT_VALUE
from countermand.testing.replay.bundle import BundledMessage, ReplayBundle, load_bundle


def test_a_key_is_masked_and_its_encoded_copy_is_dropped(tmp_path: Path) -> None:
    key = f"SG.{'a' * 22}.{'b' * 43}"
    call = RecordedToolCall(tool="connect", args={}, result={"result": key, EXACT_VALUE: ["msgpack", "encoded"]})
    message = BundledMessage(input={}, tool_calls=(call,))

    ReplayBundle(format=2, messages=(message,)).save(tmp_path / "bundle.json")

    assert load_bundle(tmp_path / "bundle.json").messages[0].tool_calls[0].result == {"result": SECRET}


def test_the_title_of_a_long_message_shows_that_it_is_shortened() -> None:
    message = BundledMessage(input={"messages": [{"role": "user", "content": "Book a table. " * 20}]})

    assert message.title.endswith("…'")
