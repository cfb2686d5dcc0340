"""Long statements are left out of pg_dumpall's script, whatever their values imitate."""

from __future__ import annotations

from pathlib import Path

import pytest

from drkit.sources.postgres.role_script import MAX_SCRIPT_BYTES, MAX_SETTING_BYTES, RoleDump, read_role_script

_BEFORE = b"""\\restrict abc\n-- User Config "o'hara"x"\nCREATE ROLE "o'hara""x";\n"""
_AFTER = b"COMMENT ON ROLE shop IS 'two\n-- lines';\n"


def read(script: bytes, directory: Path) -> RoleDump:
    path = directory / "script"
    path.write_bytes(script)
    with path.open("rb") as file:
        return read_role_script(file.fileno(), passwords=True)


@pytest.mark.parametrize("piece", [b"x", b"''", b'"', b"\\\\''", b"'';\nCREATE ROLE evil SUPERUSER;\n-- "])
def test_no_part_of_a_long_value_stays(tmp_path: Path, piece: bytes) -> None:
    value = piece * (2 * MAX_SETTING_BYTES // len(piece))

    dump = read(_BEFORE + b"ALTER ROLE a SET b TO E'%s';\n" % value + _AFTER, tmp_path)

    assert dump.sql == _BEFORE + _AFTER
    assert dump.left_out == ("ALTER ROLE a SET b TO …",)


def test_many_long_values_leave_room_for_other_roles(tmp_path: Path) -> None:
    statement = b"ALTER ROLE a SET b TO '%s';\n" % (b"x" * (MAX_SETTING_BYTES - 100))

    dump = read(statement * (MAX_SCRIPT_BYTES // len(statement) + 1) + _AFTER, tmp_path)

    assert dump.sql.endswith(_AFTER)
