"""Benchmark of the everyday backup: two small databases to a distant vault, against borgmatic."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from bench.backup_tools import Borgmatic, Drkit, Tool, default_compression
from bench.database_backup import dump_sizes
from bench.figures import Figure, Results
from bench.testbed import ROUND_TRIP_SECONDS, Testbed, behind_proxy, create_accounts, update_rows

CASE = "backup of 8 MB"
_PEER = f"borgmatic {default_compression()}"
_ROWS = {"shop": 78_000, "staging": 2000}
"""By database. A row takes 100 bytes in a dump."""
_TARGET = 0.6


def measure(testbed: Testbed, results: Results, rounds: int) -> None:
    """Back up with both tools in turns, each time after 1 % of the rows have changed."""
    for number, (database, rows) in enumerate(_ROWS.items()):
        create_accounts(replace(testbed, rows=rows), database, seed=number)

    with behind_proxy(replace(testbed, databases=tuple(_ROWS))) as (distant, proxy):
        tools: list[Tool] = [Drkit(distant), Borgmatic(distant, default_compression())]
        for tool in tools:
            tool.reset()
            tool.backup()

        proxy.round_trip = ROUND_TRIP_SECONDS
        for _ in range(rounds):
            update_rows(distant)
            for tool in tools:
                results.add(CASE, tool.name, tool.backup())
            tools.reverse()

        proxy.round_trip = 0
        for tool in tools:
            tool.check(dump_sizes(distant))


def figures(results: Results) -> Sequence[Figure]:
    """Return the time ratio and the durations."""
    return [
        *results.ratio(CASE, "drkit", _PEER, title=f"{CASE}: drkit / {_PEER}", target=_TARGET),
        *results.times(CASE, "drkit", title=f"{CASE}: drkit"),
        *results.times(CASE, _PEER, title=f"{CASE}: {_PEER}"),
    ]
