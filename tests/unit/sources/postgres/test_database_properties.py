"""Restoring database-level privileges and settings."""

from __future__ import annotations

from drkit.sources.postgres.details import DatabaseProperties
from drkit.sources.postgres.system_catalog import property_statements

SEALED = DatabaseProperties.model_validate(
    {
        "connection_limit": -1,
        "comment": None,
        "privileges": [["app", "CONNECT", False], ["clerk", "CONNECT", True]],
        "settings": [[None, ["timezone=UTC", "work_mem=7MB"]], ["app", ["work_mem=9MB"]]],
    }
)
NEW = SEALED.replace(privileges=None, settings=[])


def test_partially_restored_properties_are_completed_on_resume() -> None:
    expected = property_statements("shop", SEALED, NEW)
    assert len(expected) == 6
    for privileges in ((SEALED.privileges or [])[:count] for count in (0, 1)):
        for settings in ([], [[None, ["timezone=UTC"]]], SEALED.settings[:1]):
            partial = NEW.replace(privileges=privileges, settings=settings)
            assert property_statements("shop", SEALED, partial, resumed=True) == expected


def test_existing_privileges_and_settings_are_preserved() -> None:
    custom = NEW.replace(privileges=[("guest", "CONNECT", False)], settings=[[None, ["work_mem=1MB"]]])

    for resumed in (False, True):
        assert property_statements("shop", SEALED, custom, resumed=resumed) == [
            """alter database "shop" set "timezone" to 'UTC'""",
            """alter role "app" in database "shop" set "work_mem" to '9MB'""",
        ]
