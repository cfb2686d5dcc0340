"""``drkit init`` asks whether pods may download programs, but only once, and only if their image is not enough."""

from __future__ import annotations

import sys

import pytest

from drkit.config.loader import load_config, update_config
from tests.support.site import Site
from tests.support.terminal import converse

pytestmark = pytest.mark.hours

_OFFER = """
import pathlib, sys
from drkit.cli.init_dialog import TerminalDialog
from drkit.setup.chart.offer_downloads import offer_downloads
list(offer_downloads(pathlib.Path(sys.argv[1]), TerminalDialog(as_json=False)))
"""


@pytest.mark.parametrize(("extension", "expected"), [("pg_trgm", None), ("vector", True)])
def test_question_depends_on_the_backup(site: Site, small_database: str, extension: str, expected: bool | None) -> None:
    site.write({"shop": small_database})
    with site.connect(small_database) as connection:
        connection.execute(f"create extension {extension}")
    site.run("backup")
    update_config(site.config, {("kubernetes",): {"namespace": "drkit"}})

    first_answers = [("does not have PostgreSQL 17 with pgvector", "y")] if expected else []
    for answers in (first_answers, []):
        status, screen = converse([sys.executable, "-c", _OFFER, str(site.config)], answers, site.env())
        assert status == 0, screen

    settings = load_config(site.config).kubernetes
    assert settings is not None
    assert settings.download_programs is expected
