"""Benchmark of database backups: the first run, with unchanged data, and with 1 % of the rows changed."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from bench.backup_tools import Borgmatic, Drkit, DumpOnly, ShellPipeline, Tool, default_compression
from bench.figures import BYTES_PER_MEGABYTE, MEGABYTES, TIMES, Figure, Results
from bench.testbed import Testbed, dump_to_file, update_rows

FIRST = "first run"
UNCHANGED = "unchanged"
CHANGED = "1 % changed"
_INIT_SECONDS = "init_seconds"
_BASELINE = "baseline"
_BASELINE_TARGET = 1.05
_TARGETS = {FIRST: 0.9, UNCHANGED: 0.85, CHANGED: 0.9}
_OWN_MEMORY_MEGABYTES = 200


def compressions() -> tuple[str, str]:
    """Return the compression settings to compare: Borg's default zstd level and drkit's default."""
    return "zstd", default_compression()


def measure(testbed: Testbed, results: Results, rounds: int, baseline: Path | None = None) -> None:
    """Measure every tool in each state of the data. Each round starts with empty repositories.

    With ``baseline``, compare drkit with that other drkit executable instead of the other tools.
    """
    drkit = Drkit(testbed)
    compared: list[Tool] = [drkit]
    references: list[Tool] = []  # measured only in the first run
    if baseline is None:
        compared += [Borgmatic(testbed, compression) for compression in compressions()]
        references.append(DumpOnly(testbed))
        references += [ShellPipeline(testbed, compression) for compression in compressions()]
    else:
        compared.append(Drkit(testbed, _BASELINE, baseline.absolute()))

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
        return {database: dump_to_file(testbed, database, file) for database in testbed.databases}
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

    extra = {_INIT_SECONDS: round(init_seconds, 4)} if init_seconds else {}
    results.add(state, tool.name, measured, **extra)
    tool.check(expected_sizes)


def figures(results: Results) -> Sequence[Figure]:
    """Return the time ratios, the durations and the peak memory."""
    return [
        *_ratios_to_other_tools(results),
        *_ratios_including_init(results),
        *_ratios_to_cpu_time(results),
        *_durations(results),
        *_memory_figures(results),
    ]


def _ratios_to_other_tools(results: Results) -> list[Figure]:
    summary: list[Figure] = []
    for state, target in _TARGETS.items():
        summary += results.ratio(
            state, "drkit", _BASELINE, title=f"backup, {state}: drkit / baseline", target=_BASELINE_TARGET
        )
        for compression in compressions():
            against = f"borgmatic {compression}"
            title = f"backup, {state}: drkit / {against}"
            summary += results.ratio(state, "drkit", against, title=title, target=target)
    return summary


def _ratios_including_init(results: Results) -> list[Figure]:
    """Compare first runs including borgmatic's ``repo-create``, which drkit's first backup also does."""
    ratios = []
    for compression in compressions():
        against = f"borgmatic {compression}"
        borgmatic_seconds = [record["seconds"] + record[_INIT_SECONDS] for record in results.records(FIRST, against)]
        pairs = zip(results.seconds(FIRST, "drkit"), borgmatic_seconds, strict=False)
        values = [ours / theirs for ours, theirs in pairs]
        if values:
            ratios.append(Figure(f"backup, {FIRST}: drkit / {against}, repo-create included", TIMES, values))
    return ratios


def _ratios_to_cpu_time(results: Results) -> list[Figure]:
    ratios = []
    for state in _TARGETS:
        values = [run.seconds / run.cpu_seconds_per_core for run in results.runs(state, "drkit")]
        if values:
            ratios.append(Figure(f"backup, {state}: drkit / CPU time on two cores", TIMES, values))
    return ratios


def _durations(results: Results) -> list[Figure]:
    borgmatics = [f"borgmatic {compression}" for compression in compressions()]
    pipelines = [f"pg_dump | borg create {compression}" for compression in compressions()]

    summary: list[Figure] = []
    for state in _TARGETS:
        for tool in ("drkit", *borgmatics):
            summary += results.times(state, tool, title=f"backup, {state}: {tool}")
    for tool in ("pg_dump > /dev/null", *pipelines):
        summary += results.times(FIRST, tool, title=f"both databases: {tool}")
    return summary


def _memory_figures(results: Results) -> list[Figure]:
    runs = results.runs(FIRST, "drkit")
    if not runs:
        return []

    children = [run.largest_child for run in runs]
    name = max(children, key=lambda child: child.peak_bytes).name
    own = [run.own_peak / BYTES_PER_MEGABYTE for run in runs]
    largest = [run.peaks.get(name, 0) / BYTES_PER_MEGABYTE for run in runs]
    return [
        Figure("peak memory of drkit itself, first run", MEGABYTES, own, _OWN_MEMORY_MEGABYTES),
        Figure(f"peak memory of its largest child ({name})", MEGABYTES, largest),
    ]
