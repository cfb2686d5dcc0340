"""The GitHub workflows are valid, and a release has the version of its tag."""

import shutil
import subprocess
from pathlib import Path

import pytest

from drkit import __version__
from drkit_lab.packages import ensure_conda_programs
from tests.support import ROOT


@pytest.mark.slow
def test_actionlint_accepts_the_workflows() -> None:
    actionlint = ensure_conda_programs("actionlint", ["actionlint 1.*"], ["actionlint"])["actionlint"]
    subprocess.run([actionlint], cwd=ROOT, check=True)


@pytest.mark.parametrize(("tag", "status"), [(f"v{__version__}", 0), ("v0.0.1", 1)])
def test_tag_must_name_the_version(tmp_path: Path, tag: str, status: int) -> None:
    for name in ("tools/dist", "drkit/__init__.py"):
        (tmp_path / name).parent.mkdir()
        shutil.copy(ROOT / name, tmp_path / name)
    git = ["git", "-C", str(tmp_path), "-c", "user.name=test", "-c", "user.email=test@example.org"]
    for arguments in (["init"], ["commit", "--allow-empty", "--no-gpg-sign", "--message=test"], ["tag", tag]):
        subprocess.run([*git, *arguments], check=True)
    result = subprocess.run([tmp_path / "tools/dist"], capture_output=True, text=True, check=False)
    assert (result.returncode, f"the tag is {tag}" in result.stderr) == (status, bool(status))
