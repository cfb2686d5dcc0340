"""``drkit backup``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import asdict
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any

import typer

from drkit.cli.common import (
    ConfigOption,
    ConfirmOption,
    JsonOption,
    exit_codes_help,
    handle_errors,
    is_verbose,
    print_line,
    print_lines,
    print_table,
    reporter,
    require_cluster_name,
    show_json,
)
from drkit.common.errors import BackupFailed, DrkitError, UsageError
from drkit.common.text_format import printable

if TYPE_CHECKING:
    from drkit.backup.backup_run import BackupOutcome
    from drkit.cluster.kube.api import KubeApi
    from drkit.common.config.model import Config
    from drkit.common.progress import Reporter
    from drkit.vault.points.descriptor import Descriptor


class BackupScope(StrEnum):
    """A group of sources that can be backed up separately."""

    CLUSTER = "cluster"
    DATABASES = "databases"
    MANIFESTS = "manifests"


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command("backup", epilog=exit_codes_help(3, 10, 11, 12))(backup)


@handle_errors
def backup(
    what: Annotated[BackupScope | None, typer.Argument(help="Back up only this group. Default: everything.")] = None,
    final: Annotated[
        bool, typer.Option("--final", help="Before a move: make all databases read-only, so that no write is lost.")
    ] = False,
    reopen: Annotated[bool, typer.Option("--reopen", help="Only make the databases writable after --final.")] = False,
    confirm: ConfirmOption = "",
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Back up the cluster or database as a signed recovery point."""
    from drkit.vault.site import read_own_config

    config, _ = read_own_config(config_file, claim_name=True)
    if (final and reopen) or ((final or reopen) and what not in {None, BackupScope.DATABASES}):
        raise UsageError("expected either --final or --reopen, for everything or for databases")
    if reopen:
        _reopen(config, as_json=as_json)
        return
    if final:
        consequence = "--final disconnects all clients of the databases and leaves the databases read-only"
        require_cluster_name(config.cluster.name, confirmation=confirm, consequence=consequence)
    back_up(config, what, as_json=as_json, final=final)


def back_up(
    config: Config,
    scope: BackupScope | None = None,
    *,
    as_json: bool = False,
    final: bool = False,
    suggest_verify: bool = True,
) -> None:
    """Take a backup and print its result. Exit with 3 if it is incomplete."""
    with reporter() as progress, _read_only(config, progress) if final else nullcontext():
        outcome = (
            _seal_job_archives(config, progress)
            if config.sealing == "together"
            else _run_backup(scope, config, progress)
        )
        wal_results = _back_up_streams(config, progress) if scope in {None, BackupScope.DATABASES} else {}
        failed = (outcome and outcome.incomplete_in) or any("error" in result for result in wal_results.values())
        if final and failed:
            raise BackupFailed("the backup is incomplete, so it is not final", "fix the errors above and run it again")
    if outcome is None:
        if as_json:
            show_json({"id": None, "complete": True, "incomplete_in": [], "unsealed": {}, "point": None})
        else:
            print_line(f"nothing to back up: cluster {config.cluster.name} has no databases")
        return
    sealed = config.sealing != "later"
    _print_outcome(outcome, wal_results, as_json=as_json, sealed=sealed)
    if sealed and not as_json:
        if not outcome.complete or outcome.incomplete_in:
            print_line("next: find the cause: drkit check")
        elif suggest_verify:
            print_line("next: test a restore: drkit verify --deep")
    if failed:
        raise typer.Exit(3)


@contextmanager
def _read_only(config: Config, progress: Reporter) -> Iterator[None]:
    from drkit.sources.kinds import discover_sources
    from drkit.sources.postgres.final_backup import read_only
    from drkit.steps.source_discovery import start_discovery

    with read_only(discover_sources(start_discovery(config))):
        yield
    progress.note("the databases stay read-only; move them with drkit restore, or go back with drkit backup --reopen")


def _reopen(config: Config, *, as_json: bool) -> None:
    from drkit.sources.kinds import discover_sources
    from drkit.sources.postgres.final_backup import reopen
    from drkit.steps.source_discovery import start_discovery

    names = reopen(discover_sources(start_discovery(config)))
    if as_json:
        show_json({"reopened": names})
    else:
        print_line(printable(f"writable again: {', '.join(names)}") if names else "no database was made read-only")


def _back_up_streams(config: Config, progress: Reporter) -> dict[str, dict[str, Any]]:
    """Store the WAL of each continuously archived server, and a base backup if one is due."""
    if not config.wal_databases:
        return {}
    from drkit.common.clock import format_timestamp
    from drkit.sources.postgres.wal.wal_archive import WalArchive
    from drkit.sources.postgres.wal.wal_archiver import back_up_stream
    from drkit.sources.postgres.wal.wal_streams import configured_streams
    from drkit.vault.borg import open_vaults

    archive = WalArchive(config, open_vaults(config), progress)
    results: dict[str, dict[str, Any]] = {}
    for stream in configured_streams(config):
        try:
            mark, base = back_up_stream(archive, stream)
        except DrkitError as error:
            progress.warn(f"continuous archiving failed: {error.message_with_hint}")
            results[stream.name] = {"error": error.message}
        else:
            progress.note(f"{stream.name}: recoverable up to {format_timestamp(mark.time)}")
            results[stream.name] = {"until": format_timestamp(mark.time), "base_backup": base is not None}
    return results


def _run_backup(scope: BackupScope | None, config: Config, progress: Reporter) -> BackupOutcome | None:
    """Run the backup. Return None if only databases were requested and the cluster has none yet."""
    from drkit.backup import merge_runs
    from drkit.backup.backup_run import BackupRun, build_backup_request
    from drkit.common.clock import SystemClock
    from drkit.vault.borg import open_vaults

    vaults = open_vaults(config)  # connects while the sources are discovered
    part_of = ""
    if config.sealing == "later":
        part_of = merge_runs.job_point_id(merge_runs.get_job(_connect_in_cluster()))
    request = build_backup_request(config, scope, part_of=part_of)
    if not request.sources:
        return None
    return BackupRun(config, vaults, SystemClock(), progress).execute(request)


def _seal_job_archives(config: Config, progress: Reporter) -> BackupOutcome:
    """Wait for the other pods of the Job, then connect to the vaults and seal their archives as one point."""
    from drkit.backup import merge_runs
    from drkit.backup.merge_runs import seal_merged_point
    from drkit.common.config.sections import source_names
    from drkit.vault.borg import open_vaults

    api = _connect_in_cluster()
    progress.note("waiting for the other pods of this Job")
    job = merge_runs.wait_for_others(lambda: merge_runs.get_job(api))
    expected = [name for database in config.databases for name in source_names(database)]
    shares = {name: vault for name, vault in open_vaults(config).items() if name != BackupScope.DATABASES}
    return seal_merged_point(config, shares, merge_runs.job_point_id(job), expected, progress)


def _connect_in_cluster() -> KubeApi:
    from drkit.cluster.kube import client, kubeconfig

    return client.connect(kubeconfig.load_in_cluster_access())


def _print_outcome(
    outcome: BackupOutcome, wal_results: dict[str, dict[str, Any]], *, as_json: bool, sealed: bool
) -> None:
    from drkit.sources.volumes.volume_claims import format_volume

    point = outcome.descriptor
    if as_json:
        unsealed = {vault: error.message for vault, error in outcome.unsealed.items()}
        show_json(
            {
                "id": point.id,
                "complete": outcome.complete,
                "incomplete_in": list(outcome.incomplete_in),
                "unsealed": unsealed,
                "shrinkage": [asdict(notice) for notice in outcome.shrinkage],
                "point": point.as_json(),
                **({"continuous": wal_results} if wal_results else {}),
            }
        )
        return
    _print_sources(point)
    for volume in point.volumes:
        print_line(f"not backed up: volume {printable(format_volume(volume))}")
    states = [
        "sealed with a signature" if sealed else "stored, to be sealed by the last pod",
        *(() if outcome.complete else ("INCOMPLETE",)),
    ]
    if outcome.complete:
        states += [f"incomplete in vault {name}" for name in outcome.incomplete_in]
    print_line(f"recovery point {point.id}: {', '.join(states)}")
    for notice in outcome.shrinkage:
        print_line(f"warning: {notice.message}\nhint: {notice.hint}")


def _print_sources(point: Descriptor) -> None:
    """Print the failed sources and the totals, or with ``--verbose`` every source."""
    from drkit.common.text_format import format_size

    rows = []
    for source in point.sources:
        tables = source.details.get("fingerprint", {}).get("tables", {})
        row_counts = f"{sum(entry['rows'] for entry in tables.values())} rows in {len(tables)} tables" if tables else ""
        size = format_size(source.size) if source.stored else ""
        detail = row_counts or printable(source.error.partition("\n")[0])
        if not source.ok and not is_verbose():
            print_lines([f"{printable(point.label(source))}: {source.status}: {detail}"])
        rows.append([printable(point.label(source)), source.status, size, detail])
    if is_verbose():
        print_table(["SOURCE", "STATUS", "SIZE", ""], rows)
    complete = {source.name: source.size for source in point.sources if source.ok}
    count = f"{len(complete)} of {len({source.name for source in point.sources})} sources"
    added = sum(source.added for source in point.sources if source.stored)
    print_line(f"backed up {count}: {format_size(sum(complete.values()))}, {format_size(added)} new in the vaults")
