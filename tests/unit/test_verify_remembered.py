"""Problems found by a verification are recorded until a later one clears them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.verify.remembered import Wrong, after, read, write
from drkit.verify.run import Finding

if TYPE_CHECKING:
    from pathlib import Path

    import pytest

OLD, NOW = "2026-03-01T03:00:00Z", "2026-03-02T03:00:00Z"
SHOP = Finding("database/shop", ("the dump ends early",))
VAULT = Finding("vault databases", ("is damaged",))


def test_what_is_wrong_stays_until_the_same_look_finds_it_well() -> None:
    """A repository check cannot clear a problem that only a restore detects."""
    found = after({}, [SHOP, VAULT], OLD, deep=True)
    assert found == {
        "database/shop": Wrong("the dump ends early", OLD, deep=True),
        "vault databases": Wrong("is damaged", OLD, deep=True),
    }
    shallow = after(found, [Finding("vault databases")], NOW, deep=False)
    assert shallow.keys() == {"database/shop"}
    assert after(shallow, [Finding("vault databases"), Finding("database/shop")], NOW, deep=True) == {}


def test_what_retention_has_removed_since_is_wrong_no_more() -> None:
    found = after({}, [VAULT, SHOP], OLD, deep=False, point="P")
    assert found.keys() == {"P vault databases", "P database/shop"}
    assert after(found, [Finding("vault databases")], NOW, deep=False, point="Q") == found
    assert after(found, [Finding("vault databases")], NOW, deep=False) == {}


def test_it_is_kept_on_this_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    write("docfast", {})
    assert not list(tmp_path.rglob("*.json"))
    found = after({}, [SHOP], OLD, deep=True)
    write("docfast", found)
    assert (read("docfast"), read("other")) == (found, {})
    next(tmp_path.rglob("*.json")).write_text('{"database/shop": []}')
    assert read("docfast") == {}
