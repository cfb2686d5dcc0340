"""Twenty minutes of histories that no earlier commit has played."""

import subprocess
import sys

import pytest

from tests.support import ROOT
from tests.support.draws import draw

pytestmark = [pytest.mark.hours, pytest.mark.timeout(2400)]

_SEEDS = range(0, 10**6, 101)
"""A search uses consecutive seeds. The distance is a prime, so that any kind of disaster can come first."""


@pytest.mark.parametrize("options", [["--rounds=1"], ["--disasters"]], ids=["mistakes", "disasters"])
def test_histories_break_no_promise(options):
    """A failure prints its story, which `make replay` plays again."""
    seed, *_ = draw(_SEEDS, 1)
    search = ["fuzz", "--minutes=10", f"--seed={seed}", "--applications=8", "--reduce=0", *options]

    status = subprocess.call([sys.executable, "-m", "tests.histories", *search], cwd=ROOT)

    assert status == 0
