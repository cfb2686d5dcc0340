"""The functions of ``drkit.api``. They only translate: every decision is the command's own."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime, timedelta
from pathlib import Path
from typing import Literal, TypedDict, Unpack

from drkit.api.child_process import describe_failure, format_options, parse_document, run_command, start_child
from drkit.api.drill_result import DrillResult
from drkit.api.errors import CommandFailed
from drkit.api.results import (
    BackupResult,
    Document,
    PlanResult,
    RestoreResult,
    ScratchDatabase,
    StatusResult,
    UndoResult,
)
from drkit.availability.drill.verdict import EXCEEDED, EXIT_CODES, LOST
from drkit.common.errors import NOT_SAFE, NoSuchPoint, PreflightFailed
from drkit.common.values import from_document

ConfigFile = str | Path | None
"""None searches for ``drkit.yaml`` as the command line does."""


class _CommonOptions(TypedDict, total=False):
    config: ConfigFile
    confirm: str
    point: str
    at: datetime | str
    take: Sequence[str]
    from_vault: str
    expect_point: Sequence[str]
    allow_data_loss: bool
    no_save: bool


class RestoreOptions(_CommonOptions, total=False):
    """The options that ``drkit restore --help`` explains."""

    kubeconfig: str | Path
    recovery_key: Path
    only: Sequence[str]
    path: Sequence[str]
    mode: Literal["etcd", "manifests"]
    namespace: Sequence[str]
    volumes: Literal["backup", "existing"]
    resume: bool
    give_up: Sequence[str]
    done: Sequence[str]
    replace: bool
    old_is_dead: bool
    switch_off: bool
    move: bool
    manual_dns: bool
    no_protect: bool


class UndoOptions(_CommonOptions, total=False):
    """The options that ``drkit undo --help`` explains."""

    where: str
    keep_added: bool


def backup(
    what: Literal["cluster", "databases", "manifests"] | None = None,
    *,
    note: str | None = None,
    keep: str | None = None,
    config: ConfigFile = None,
) -> BackupResult:
    """Back up everything, or only one group of sources.

    Args:
        keep: how long to keep the recovery point, such as ``90d``.

    Raises:
        CommandFailed: the backup has failed or is incomplete, or there was nothing to back up.
    """
    _, report = run_command("backup", {"note": note, "keep": keep, "config": config}, [what] if what else [])
    if report["point"] is None:
        raise CommandFailed(NoSuchPoint.exit_code, report["summary"], "see what is protected: drkit status", report)

    return BackupResult(
        point=report["id"],
        sources=tuple(sorted({source["name"] for source in report["point"]["sources"]})),
        shrinkage=_messages(report["shrinkage"]),
        document=report,
    )


def status(*, config: ConfigFile = None) -> StatusResult:
    """Return whether the cluster could be restored right now. A bad verdict is a result, and no exception.

    Raises:
        CommandFailed: the configuration is invalid, or no vault can be read.
    """
    exit_code, report = run_command("status", {"config": config}, verdicts=[NOT_SAFE])

    return StatusResult(
        verdict=report["verdict"],
        needs_action=exit_code == NOT_SAFE,
        reasons=tuple(report["reasons"]),
        newest_point=report["newest"],
        document=report,
    )


def plan(to: str | None = None, **options: Unpack[RestoreOptions]) -> PlanResult:
    """Return what ``restore`` would do with the same arguments, and why it would be refused. Nothing is changed.

    Raises:
        CommandFailed: no plan can be made, for example because there is no such backup.
    """
    _, document = run_command("restore", {**options, "to": to, "plan": True}, verdicts=[PreflightFailed.exit_code])
    preview = document["plan"]

    return PlanResult(
        points=_points(preview),
        steps=tuple(step["id"] for step in preview["steps"]),
        warnings=tuple(preview["warnings"]),
        refusals=_messages(preview["refusals"]),
        document=document,
    )


def restore(to: str | None = None, **options: Unpack[RestoreOptions]) -> RestoreResult:
    """Restore to a target of ``drkit.yaml``. Where the command would ask, ``confirm`` must be the cluster's name.

    Raises:
        CommandFailed: the restore was refused, is partial, or has failed. ``resume=True`` continues a failed one.
    """
    _, report = run_command("restore", {**options, "to": to})

    return RestoreResult(
        points=_points(report),
        verified=report["verified"],
        duration=timedelta(seconds=report["rto_seconds"]),
        warnings=tuple(report["warnings"]),
        todo=_messages(report["todo"]),
        document=report,
    )


def undo(*names: str, new_name: str | None = None, **options: Unpack[UndoOptions]) -> UndoResult:
    """Bring back namespaces, objects, files, databases or a table. ``confirm`` must be the cluster's name.

    Args:
        names: such as ``wiki`` or ``database/shop:public.orders``.
        new_name: restore a database or a table beside the live one. This is the option ``--as``.

    Raises:
        CommandFailed: the undo was not confirmed, was refused, is partial, or has failed.
    """
    _, result = run_command("undo", {**options, "as": new_name}, names)

    is_single_table = "rows" in result
    if is_single_table:
        change = f"create {result['table']} in {result['database']} with {result['rows']} rows"
        return UndoResult(changes=(change,), document=result)

    return UndoResult(
        changes=tuple(change["description"] for change in result["changes"]),
        warnings=tuple(result["warnings"]),
        revert=result["revert"],
        document=result,
    )


def drill(
    scenario: str, *, cluster: str | None = None, force: Sequence[str] = (), config: ConfigFile = None
) -> DrillResult:
    """Inject a scenario's faults, measure their effect, and revert them. Outages and lost writes are results.

    Args:
        scenario: a name from ``drkit drill list``. In production, it must be in ``drills.allow``.
        cluster: the PostgreSQL cluster, as ``NAMESPACE/NAME``. By default, each is drilled in turn.
        force: the safety checks to override.

    Raises:
        CommandFailed: the drill was refused, or is invalid and so proves nothing.
    """
    options = {"cluster": cluster, "force": force, "config": config}
    _, document = run_command("drill run", options, [scenario], verdicts=[EXIT_CODES[EXCEEDED], EXIT_CODES[LOST]])

    return DrillResult.from_document(document)


@contextmanager
def scratch_database(name: str, *, point: str | None = None, config: ConfigFile = None) -> Iterator[ScratchDatabase]:
    """Load the newest dump of a database into a temporary PostgreSQL server. Leaving the block deletes the server.

    This reads only the backups. The server is the sandboxed one that ``drkit verify --deep`` uses.

    Args:
        name: such as ``shop``, or ``NAMESPACE/CLUSTER/shop`` if several servers have a database of that name.
        point: the id of another recovery point.

    Raises:
        CommandFailed: there is no such backup, it is damaged, or this machine cannot load it.
    """
    options = format_options({"point": point, "config": config})
    argv = [sys.executable, "-P", "-m", "drkit.api.serve_database", *options, "--", name]

    with start_child(argv, stdin=subprocess.PIPE) as child:
        assert child.stdout is not None  # noqa: S101 - started with a pipe
        first_line = child.stdout.readline()

        document = parse_document(first_line)
        if "url" not in document:
            error = parse_document(first_line + child.stdout.read())
            raise describe_failure(child.wait(), error)

        yield from_document(ScratchDatabase, document)

        # Closing the pipe would not be enough: a process that the caller has forked may still have it.
        child.communicate(b"\n")


def _messages(findings: Iterable[Document]) -> tuple[str, ...]:
    return tuple(finding["message"] for finding in findings)


def _points(report: Document) -> dict[str, str]:
    return {entry["source"]: entry["point"] for entry in report["sources"]}
