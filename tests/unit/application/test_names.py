"""Which files are the same application if it has no name."""

import runpy
import sys
from pathlib import Path
from types import ModuleType

import pytest

from countermand import Countermand, Settings
from countermand.application.names import checked_id, name_after
from tests.support.own_graphs import chain


@pytest.fixture
def embedded(tmp_path: Path) -> Settings:
    return Settings.model_construct(state_folder=tmp_path / "state")


def app_in(folder: Path, code: str, project: str = "") -> Path:
    folder.mkdir(exist_ok=True)
    if project:
        (folder / "pyproject.toml").write_text(f"project.name = '{project}'")
    (folder / "app.py").write_text(code)
    return folder / "app.py"


def test_the_releases_of_a_project_are_one_application(tmp_path: Path, embedded: Settings) -> None:
    files = [app_in(tmp_path / release, f"# {release}", "travel") for release in ("one", "two")]

    assert [name_after(file, embedded) for file in files] == ["travel.app", "travel.app"]


def test_a_script_keeps_its_name_when_it_is_edited_and_then_copied(tmp_path: Path, embedded: Settings) -> None:
    first = name_after(app_in(tmp_path / "one", "# first"), embedded)

    edited = name_after(app_in(tmp_path / "one", "# edited"), embedded)
    copied = name_after(app_in(tmp_path / "two", "# edited"), embedded)

    assert first == edited == copied


def test_unrelated_scripts_on_the_embedded_servers_are_two_applications(tmp_path: Path, embedded: Settings) -> None:
    shop = app_in(tmp_path / "shop", "# a shop")
    bank = app_in(tmp_path / "bank", "# a bank")

    assert name_after(shop, embedded) != name_after(bank, embedded)


def test_on_a_cluster_the_name_depends_on_nothing_that_a_machine_remembers(tmp_path: Path) -> None:
    assert name_after(app_in(tmp_path, ""), Settings(temporal_host="temporal:7233")) == "app"


def test_any_default_name_can_be_passed_as_a_name(tmp_path: Path, embedded: Settings) -> None:
    name = name_after(app_in(tmp_path, "", "my project " * 9), embedded)

    assert checked_id("name", name) == name


@pytest.mark.parametrize("module_name", ["app", "__main__"])
@pytest.mark.parametrize("holds", ["the object", "a graph"])
def test_the_module_that_holds_an_application_names_it_however_it_is_started(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, module_name: str, holds: str
) -> None:
    sagas = Countermand()
    module = ModuleType(module_name)
    held = sagas if holds == "the object" else sagas.wrap(chain(lambda _state: None))
    vars(module).update(held=held, __file__=str(app_in(tmp_path, "", "travel")))
    monkeypatch.setitem(sys.modules, module_name, module)

    assert sagas.task_queue.endswith("-app-travel.app")


def test_a_script_names_an_application_that_no_module_holds(tmp_path: Path) -> None:
    script = app_in(tmp_path, "import countermand; queue = countermand.Countermand().task_queue", "travel")

    assert runpy.run_path(str(script), run_name="__main__")["queue"].endswith("-app-travel.app")
