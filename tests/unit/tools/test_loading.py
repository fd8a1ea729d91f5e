"""The tools that commands load: those of the application that the settings name, or else the demo's."""

import re
from pathlib import Path
from textwrap import dedent

import pytest

from countermand.saga.model.errors import ToolDeclarationError
from countermand.tools.loading import load_tools

MODULE = """
    from countermand import Countermand, read_only


    @read_only
    def {tool}() -> None:
        "Does nothing."


    sagas = Countermand({tool})
"""


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with an installed package that registers a tool by entry point, and two more modules."""
    target = tmp_path_factory.mktemp("site")
    (target / "acme_tools").mkdir()
    (target / "acme_tools" / "shelves.py").write_text(dedent(MODULE.format(tool="look_at_shelf")))
    metadata = target / "acme_tools-1.0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: acme-tools\nVersion: 1.0\n")
    (metadata / "entry_points.txt").write_text("[countermand.tools]\nacme = acme_tools.shelves:sagas\n")
    (target / "more_tools.py").write_text(dedent(MODULE.format(tool="look_again")))
    (target / "wrong_tools.py").write_text(
        dedent(MODULE.format(tool="look_away")).replace("@read_only", "@read_only(undo=print)")
    )
    return target


@pytest.fixture(autouse=True)
def _on_the_path(installed: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(installed)


BUILTIN = {"preview_revocation", "revoke_transaction", "countermand_reserve_limit", "run_script"}


def test_the_default_is_the_demo_and_no_other_installed_package() -> None:
    assert load_tools().keys() & {"look_at_shelf", "quote_order"} == {"quote_order"}


def test_a_named_application_replaces_the_demo() -> None:
    assert set(load_tools("more_tools:sagas")) == {"look_again", *BUILTIN}


@pytest.mark.parametrize(
    ("tools", "message"),
    [
        (
            "no_such_module:sagas",
            "COUNTERMAND_APP names 'no_such_module:sagas', which can't be imported: No module named",
        ),
        ("wrong_tools:sagas", "tool 'look_away': its decorator has no option 'undo'"),
    ],
)
def test_a_module_that_cannot_be_loaded_is_reported_by_name(tools: str, message: str) -> None:
    with pytest.raises(ToolDeclarationError, match=re.escape(message)):
        load_tools(tools)
