"""The GitHub workflows are valid."""

import subprocess

import pytest

from drkit_lab.packages import ensure_conda_programs
from tests.support import ROOT


@pytest.mark.slow
def test_actionlint_accepts_the_workflows() -> None:
    actionlint = ensure_conda_programs("actionlint", ["actionlint 1.*"], ["actionlint"])["actionlint"]
    subprocess.run([actionlint], cwd=ROOT, check=True)
