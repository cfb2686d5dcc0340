"""``drkit.api`` and the fixture ``scratch_database``, with Borg and PostgreSQL."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import psycopg
import pytest

from drkit import api
from tests.support.runbooks import guide
from tests.support.site import Site, finish
from tests.support.user_tests import python_example, start_pytest

pytestmark = pytest.mark.hours


@pytest.fixture(autouse=True)
def _in_site(
    site: Site, small_database: str, absent_database: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> None:
    site.write({"shop": small_database}, targets={"shop": absent_database()})

    monkeypatch.chdir(site.path)
    for name, value in site.env().items():
        monkeypatch.setenv(name, value)


def test_failed_migration_is_undone_and_the_backup_restores(site: Site, small_database: str) -> None:
    def migrate() -> None:
        with site.connect(small_database) as connection:
            connection.execute("delete from purchase where id > 1900")
            connection.execute("alter table purchase add unique (customer)")

    script = python_example(guide("pytest"), "api.undo").replace('"k3s"', '"shop"')
    with pytest.raises(psycopg.errors.UniqueViolation):
        exec(script, {"migrate": migrate})  # noqa: S102 - the guide's example
    with site.connect(small_database) as connection:
        assert connection.execute("select count(*) from purchase").fetchone() == (2000,)

    restored = api.restore("spare", only=["database/shop"], at=datetime.now(UTC))
    assert restored.verified
    assert restored.duration > timedelta(0)

    refused = api.plan("spare")
    assert refused.refusals, "the target is no longer empty"
    assert refused.steps

    status = api.status()
    assert (status.verdict, status.needs_action) == ("at risk", True)
    assert status.newest_point == restored.points["database/shop"]
    assert "spare" in {restore["target"] for restore in status.document["restores"]}


def test_migration_is_tried_on_the_backup_only_with_the_option(site: Site, small_database: str) -> None:
    site.run("backup")
    with site.connect(small_database) as connection:
        connection.execute("update customer set name = 'the migration would fail on the live data'")

    code = python_example(guide("pytest"), "scratch_database")
    code += "        open('socket', 'w').write(connection.info.host)\n"

    refused = finish(start_pytest(site.path, code, "--drkit-production=drills", env=site.env()))
    assert refused.status == pytest.ExitCode.TESTS_FAILED
    assert "--drkit-production=backups" in refused.out

    allowed = finish(start_pytest(site.path, code, "--drkit-production=backups", env=site.env()))
    assert allowed.status == 0, allowed.out
    assert not Path(Path("socket").read_text()).parent.exists()


def test_refusals_and_partial_failures_raise(site: Site, small_database: str) -> None:
    api.backup("databases", keep="90d")

    with pytest.raises(api.CommandFailed, match="not confirmed") as refused:
        api.undo("database/shop")
    assert "--confirm shop" in refused.value.hint

    (change,) = api.undo("database/shop:customer", new_name="old", where="id <= 3").changes
    assert "3 rows" in change

    site.write({"shop": small_database, "blog": "no_such_database"})
    with pytest.raises(api.CommandFailed, match="database/blog") as partial:
        api.backup()
    assert (partial.value.exit_code, partial.value.document["complete"]) == (3, False)
