"""A pytest plugin that records coverage by test. It is loaded before ``conftest.py`` imports drkit."""

from __future__ import annotations

import os

import pytest

from tests.support.stages import stage_of
from tools.branch_coverage import recorder

_CURRENT_TEST = recorder.CURRENT_TESTS / str(os.getpid())

recorder.start(recorder.QUICK_STAGE)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Name the test to this process and to its descendants."""
    function, _, _parameters = item.nodeid.partition("[")
    context = recorder.QUICK_STAGE if stage_of(item) == "quick" else function

    if not _CURRENT_TEST.exists() or _CURRENT_TEST.read_text(encoding="utf-8") != context:
        _CURRENT_TEST.write_text(context, encoding="utf-8")
        recorder.start(context)


def pytest_sessionfinish() -> None:
    """Write the record now, because xdist kills a worker that is slow to exit."""
    recorder.stop()
    _CURRENT_TEST.unlink(missing_ok=True)
