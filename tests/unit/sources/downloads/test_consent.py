"""The user is asked once whether drkit may download programs, and a database cannot choose what is downloaded."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from drkit.sources.downloads.catalog import postgresql_download, server_download
from drkit.sources.downloads.consent import CONSENT_VARIABLE, known_answer, may_download
from tests.support.terminal import converse

_THREE_SOURCES = """
from concurrent.futures import ThreadPoolExecutor
from drkit.cli.common import reporter
from drkit.cli.download_prompt import offers_downloads
from drkit.sources.downloads.catalog import postgresql_download
from drkit.sources.downloads.consent import may_download

@offers_downloads
def command():
    with reporter() as progress, progress.task("verifying"), ThreadPoolExecutor() as pool:
        return list(pool.map(may_download, map(postgresql_download, (16, 17, 18))))

print(command())
"""


@pytest.fixture(autouse=True)
def undecided(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.delenv(CONSENT_VARIABLE)


@pytest.mark.parametrize(("typed", "is_allowed"), [("", True), ("n", False)])
def test_one_answer_holds_for_all_sources_and_later_runs(typed: str, is_allowed: bool) -> None:
    _, screen = converse([sys.executable, "-c", _THREE_SOURCES], [("[Y/n]", "perhaps"), ("[Y/n]", typed)])

    assert str([is_allowed] * 3) in screen
    assert known_answer() is is_allowed


def test_job_downloads_only_after_one_run_with_the_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    download = postgresql_download(18)
    assert not may_download(download)

    monkeypatch.setenv(CONSENT_VARIABLE, "1")
    assert may_download(download)

    monkeypatch.delenv(CONSENT_VARIABLE)
    assert may_download(download)

    monkeypatch.setenv(CONSENT_VARIABLE, "0")
    assert not may_download(download)


def test_database_cannot_name_a_package() -> None:
    assert server_download("mysqld", "8.4")
    assert server_download("curl", "8.4") is None
    assert server_download("mysqld", "8.4/../..") is None
    assert server_download("mysqld", "8.4[channel=other]") is None
    assert postgresql_download(17, ["curl"]) == postgresql_download(17)
