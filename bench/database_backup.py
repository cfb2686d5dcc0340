"""Benchmark of database backups: the first run, with unchanged data, and with 1 % of the rows changed."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from bench.backup_tools import Borgmatic, Drkit, DumpOnly, ShellPipeline, Tool, default_compression
from bench.figures import MEGABYTES, TIMES, Figure, Results
from bench.testbed import DATABASES, Testbed, dump_to_file, update_rows

FIRST = "first run"
UNCHANGED = "unchanged"
CHANGED = "1 % changed"
_INIT_SECONDS = "init_seconds"
_BASELINE = "baseline"
_BASELINE_TARGET = 1.05
_TARGETS = {FIRST: 0.9, UNCHANGED: 0.85, CHANGED: 0.9}
_OWN_MEMORY_MEGABYTES = 200
_MEGABYTE = 1_000_000


def compressions() -> tuple[str, str]:
    """Return the compression settings to compare: Borg's default zstd level and drkit's default."""
    return "zstd", default_compression()


def measure(testbed: Testbed, results: Results, rounds: int, baseline: Path | None = None) -> None:
    """Measure every tool in each state of the data. Each round starts with empty repositories.

    With ``baseline``, compare drkit with that other drkit executable instead of the other tools.
    """
    drkit = Drkit(testbed)
    borgmatics = [Borgmatic(testbed, compression) for compression in compressions()]
    compared: list[Tool] = [drkit, *borgmatics]
    references: list[Tool] = [
        DumpOnly(testbed),
        *[ShellPipeline(testbed, compression) for compression in compressions()],
    ]
    if baseline is not None:
        compared = [drkit, Drkit(testbed, _BASELINE, baseline.absolute())]
        references = []
    expected_sizes = dump_sizes(testbed)
    for number in range(1, rounds + 1):
        print(f"backup, round {number} of {rounds}", flush=True)
        for tool in (*compared, *references):
            init_seconds = tool.reset()
            _measure_backup(testbed, results, tool, FIRST, expected_sizes, init_seconds)
        for tool in compared:
            _measure_backup(testbed, results, tool, UNCHANGED, expected_sizes)
        update_rows(testbed)
        for tool in compared:
            _measure_backup(testbed, results, tool, CHANGED, expected_sizes)
        compared.reverse()  # the first reader after an update also sets PostgreSQL's hint bits


def dump_sizes(testbed: Testbed) -> dict[str, int]:
    """Return the size of each database's dump in bytes."""
    file = testbed.directory / "size.dump"
    try:
        return {database: dump_to_file(testbed, database, file) for database in DATABASES}
    finally:
        file.unlink(missing_ok=True)


def _measure_backup(
    testbed: Testbed,
    results: Results,
    tool: Tool,
    state: str,
    expected_sizes: dict[str, int],
    init_seconds: float = 0.0,
) -> None:
    testbed.checkpoint()
    measured = tool.backup()
    results.add(state, tool.name, measured, **({_INIT_SECONDS: round(init_seconds, 4)} if init_seconds else {}))
    tool.check(expected_sizes)


def figures(results: Results) -> Sequence[Figure]:
    """Return the time ratios, the durations and the peak memory."""
    summary: list[Figure] = []
    for state, target in _TARGETS.items():
        summary += results.ratio(
            state, "drkit", _BASELINE, title=f"backup, {state}: drkit / baseline", target=_BASELINE_TARGET
        )
        for compression in compressions():
            against = f"borgmatic {compression}"
            title = f"backup, {state}: drkit / {against}"
            summary += results.ratio(state, "drkit", against, title=title, target=target)
    summary += _ratios_including_init(results)
    for state in _TARGETS:
        values = [run.seconds / run.cpu_seconds_per_core for run in results.runs(state, "drkit")]
        summary += [Figure(f"backup, {state}: drkit / CPU time on two cores", TIMES, values)] if values else []
    for state in _TARGETS:
        for tool in ("drkit", *[f"borgmatic {compression}" for compression in compressions()]):
            summary += results.times(state, tool, title=f"backup, {state}: {tool}")
    for tool in ("pg_dump > /dev/null", *[f"pg_dump | borg create {compression}" for compression in compressions()]):
        summary += results.times(FIRST, tool, title=f"both databases: {tool}")
    return [*summary, *_memory_figures(results)]


def _ratios_including_init(results: Results) -> list[Figure]:
    """Compare first runs including borgmatic's ``repo-create``, which drkit's first backup also does."""
    ratios = []
    for compression in compressions():
        against = f"borgmatic {compression}"
        borgmatic_seconds = [
            record["seconds"] + record[_INIT_SECONDS]
            for record in results.raw
            if (record["case"], record.get("tool")) == (FIRST, against)
        ]
        values = [
            seconds / other for seconds, other in zip(results.seconds(FIRST, "drkit"), borgmatic_seconds, strict=False)
        ]
        if values:
            ratios.append(Figure(f"backup, {FIRST}: drkit / {against}, repo-create included", TIMES, values))
    return ratios


def _memory_figures(results: Results) -> list[Figure]:
    runs = results.runs(FIRST, "drkit")
    if not runs:
        return []
    name, _ = max((run.largest_child for run in runs), key=lambda child: child[1])
    own = [run.own_peak / _MEGABYTE for run in runs]
    largest = [run.peaks.get(name, 0) / _MEGABYTE for run in runs]
    return [
        Figure("peak memory of drkit itself, first run", MEGABYTES, own, _OWN_MEMORY_MEGABYTES),
        Figure(f"peak memory of its largest child ({name})", MEGABYTES, largest),
    ]
