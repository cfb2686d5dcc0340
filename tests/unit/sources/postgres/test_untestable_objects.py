"""An object that a scratch server cannot test excuses only the objects that depend on it."""

from __future__ import annotations

import pytest

from drkit.sources.postgres.load.run import LoadResult, RefusedObject
from drkit.sources.postgres.verify_dump import _untestable_objects


@pytest.mark.parametrize(
    ("untestable", "reason", "is_excused"),
    [
        ("materialized view data public.remote", 'materialized view "remote" has not been populated', True),
        ("function public.native(integer)", "function public.native(integer) does not exist", True),
        ("extension pg_cron", 'schema "cron" does not exist', True),
        ("materialized view data public.remote", "function helper(text) does not exist", False),
        ("function public.native(integer)", "function native_sum(integer) does not exist", False),
    ],
)
def test_only_dependents_are_excused(untestable: str, reason: str, *, is_excused: bool) -> None:
    first = RefusedObject(what=untestable, reason="could not connect to server", statement="")
    second = RefusedObject(what="index public.by_name", reason=reason, statement="")
    assert (second in _untestable_objects(LoadResult(refused=[first, second]), "")) is is_excused
