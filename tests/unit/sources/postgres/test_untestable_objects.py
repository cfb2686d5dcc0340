"""An object that a scratch server cannot test excuses only the objects that depend on it."""

from __future__ import annotations

import pytest

from drkit.sources.postgres.load.result import LoadResult, RefusedKind, RefusedObject
from drkit.sources.postgres.load.run import _bare_name
from drkit.sources.postgres.verify_dump import _untestable_objects


@pytest.mark.parametrize(
    ("kind", "name", "reason", "is_excused"),
    [
        (RefusedKind.OTHER, "public.remote", 'materialized view "remote" has not been populated', True),
        (RefusedKind.OTHER, "public.native(integer)", "function public.native(integer) does not exist", True),
        (RefusedKind.OTHER, "", 'relation "remote" does not exist', False),
        (RefusedKind.EXTENSION, "pg_cron", 'schema "cron" does not exist', True),
        (RefusedKind.OTHER, "public.remote", "function helper(text) does not exist", False),
        (RefusedKind.OTHER, "public.native(integer)", "function native_sum(integer) does not exist", False),
    ],
)
def test_only_dependents_are_excused(kind: RefusedKind, name: str, reason: str, *, is_excused: bool) -> None:
    first = RefusedObject(what="any wording", kind=kind, name=_bare_name(name), reason="could not connect to server")
    second = RefusedObject(what="index public.by_name", reason=reason, statement="")
    assert (second in _untestable_objects(LoadResult(refused=[first, second]), "")) is is_excused
