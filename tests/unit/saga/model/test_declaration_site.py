"""A tool's code has one qualified name, however its process was started."""

import runpy
from pathlib import Path

import pytest

from countermand.saga.model.declaration_site import DeclarationSite


def test_a_script_has_the_name_by_which_another_process_imports_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = tmp_path / "hotel_desk.py"
    script.write_text("def book(): ...")
    monkeypatch.syspath_prepend(tmp_path)
    modules = [
        runpy.run_module("hotel_desk"),
        runpy.run_module("hotel_desk", run_name="__main__"),
        runpy.run_path(str(script), run_name="__main__"),
    ]

    names = [DeclarationSite((module["book"],)).qualified_name for module in modules]

    assert names == ["hotel_desk:book"] * 3
