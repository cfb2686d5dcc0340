"""What has changed in the roles of a PostgreSQL server between two backups."""

from __future__ import annotations

from collections.abc import Iterator

from drkit.sources.interfaces.source_kind import PointDifference, diff_mappings
from drkit.sources.postgres.roles import list_properties


def diff_roles(source: str, old_script: str, new_script: str) -> Iterator[PointDifference]:
    """Yield the differences by name. They have no values, because passwords and settings can be secret."""
    before = list_properties(old_script)
    after = list_properties(new_script)

    for role in sorted(before.keys() | after.keys()):
        if role not in before:
            yield PointDifference(source=source, item=f"role {role}", change="added")
        elif role not in after:
            yield PointDifference(source=source, item=f"role {role}", change="removed")
        else:
            for difference in diff_mappings(source, f"role {role}:", before[role], after[role]):
                yield difference.replace(before=None, after=None)
