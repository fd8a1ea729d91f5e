"""What deploy/Dockerfile does, without a container engine."""

import re
import shutil
from pathlib import Path
from zipfile import ZipFile

from tests.support.servers.compose_services import ROOT
from tests.system.test_packaging import contents, in_tree, run

DOCKERFILE = (ROOT / "deploy" / "Dockerfile").read_text("utf-8")


def copy_build_context(folder: Path) -> None:
    """Copy the files that the ignore file lets through."""
    ignored = (ROOT / "deploy" / "Dockerfile.dockerignore").read_text("utf-8")
    assert "\n*\n" in ignored
    for name in re.findall(r"^!(.+)$", ignored, re.MULTILINE):
        source, target = ROOT / name, folder / name
        target.parent.mkdir(exist_ok=True, parents=True)
        if source.is_dir():
            shutil.copytree(source, target, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(source, target)


def test_the_build_context_has_all_that_the_wheels_need(tmp_path: Path) -> None:
    context = tmp_path / "context"
    copy_build_context(context)
    assert re.findall(r"^COPY (\S+/\S+) ", DOCKERFILE, re.MULTILINE) == ["requirements/image.txt"]
    assert (context / "requirements" / "image.txt").exists()

    wheel = ["-m", "pip", "wheel", "--quiet", "--no-deps", "--no-build-isolation", "--wheel-dir"]
    run(*wheel, tmp_path, context, context / "examples" / "order_desk", cwd=context)
    assert contents(next(tmp_path.glob("countermand-*.whl"))) == in_tree()
    with ZipFile(next(tmp_path.glob("order_desk-*.whl"))) as demo:
        assert "order_desk/world/server.py" in demo.namelist()
