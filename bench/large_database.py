"""The memory that drkit needs to take one large database through backup, verification, restore, undo and revert.

The figure is the highest sum of the resident memory of drkit and of everything that it starts: Borg, ssh and
PostgreSQL's clients. The scratch server of the verification is left out, like the live server and ``borg serve``.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Sequence
from typing import Any

from bench.backup_tools import Drkit
from bench.figures import BYTES_PER_MEGABYTE, MEGABYTES, Figure, Results
from bench.testbed import DATABASES, SPARE, Testbed, create_accounts
from drkit.common.errors import DrkitError

_CASE = "large database"
_STAGES = ("backup", "verify", "restore", "undo", "revert")
_TARGET_MEGABYTES = 300
_DATABASE = DATABASES[0]
_SOURCE = f"database/{_DATABASE}"
_ROW_BYTES = 1920
"""PostgreSQL compresses only rows of more than 2 kB, so the table is as large as its dump."""
_DIGEST_BYTES = 32
_CONFIRMATION = ("--confirm", "bench")


def measure(testbed: Testbed, results: Results, size: int) -> None:
    """Run each stage once on a database of ``size`` bytes. The temporary directory needs four times that space."""
    rows = size // _ROW_BYTES
    _create_documents(testbed, rows)
    drkit = Drkit(testbed)
    drkit.reset()

    def run(stage: str, *arguments: str) -> Any:
        measured = testbed.meter.run([(drkit.program(*arguments, "--json"),)], testbed.directory)
        results.add(_CASE, stage, measured)
        print(f"  {measured.total_peak / BYTES_PER_MEGABYTE:.0f} MB", flush=True)
        return json.loads(measured.output)

    run("backup", "backup")
    drkit.check({_DATABASE: size})
    run("verify", "verify", "--deep")

    testbed.drop(SPARE)
    run("restore", "restore", "--to", SPARE, "--only", _SOURCE)
    _require_rows(testbed, SPARE, rows)
    testbed.drop(SPARE)

    testbed.execute(_DATABASE, "delete from documents where id = 1")
    undone = run("undo", "undo", _SOURCE, *_CONFIRMATION)
    _require_rows(testbed, _DATABASE, rows)

    _program, *revert = shlex.split(undone["revert"])
    run("revert", *revert, *_CONFIRMATION)
    _require_rows(testbed, _DATABASE, rows - 1)

    create_accounts(testbed, _DATABASE, seed=0.1)  # as the other benchmarks expect it


def _create_documents(testbed: Testbed, rows: int) -> None:
    body = f"repeat(md5(id::text), {_ROW_BYTES // _DIGEST_BYTES})"
    testbed.recreate(_DATABASE)
    testbed.execute(
        _DATABASE,
        f"create table documents as select id, {body} as body from generate_series(1, {rows}) id",
        "alter table documents add primary key (id)",
    )


def _require_rows(testbed: Testbed, database: str, expected: int) -> None:
    with testbed.postgres.dsn(database).connect() as connection:
        counted = connection.execute("select count(*) from documents").fetchone()

    if counted != (expected,):
        raise DrkitError(f"{database} has {counted} rows, expected {expected}")


def figures(results: Results) -> Sequence[Figure]:
    """Return the peak memory of each stage that was measured."""
    return [
        Figure(f"{_CASE}: memory of {stage}", MEGABYTES, [run.total_peak / BYTES_PER_MEGABYTE], _TARGET_MEGABYTES)
        for stage in _STAGES
        for run in results.runs(_CASE, stage)
    ]
