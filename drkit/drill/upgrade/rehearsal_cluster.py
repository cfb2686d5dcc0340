"""The copy on which an upgrade is rehearsed: a configuration that leads only to it, and the state of its data."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path

from drkit.backup.shrinkage import detect_shrinkage
from drkit.cluster.kube.restore_record import read_restore_id
from drkit.common import watchdog
from drkit.common.errors import DrkitError, TargetNotEmpty
from drkit.common.findings import Finding, Severity
from drkit.common.progress import Reporter
from drkit.common.text_format import join_truncated
from drkit.config.model import Config
from drkit.config.sections import ClusterConfig, CnpgDatabase, DrillsConfig, Server
from drkit.drill.target_cluster import DrillCluster, open_target_cluster
from drkit.interfaces.source import Source
from drkit.interfaces.source_discovery import start_discovery
from drkit.restore.new_servers import list_hosts, write_host_keys
from drkit.restore.report import RestoreReport
from drkit.sources.kinds import discover_sources, kind_of
from drkit.steps.restore_journal import open_journal, read_history
from drkit.vault.points.descriptor import OK, SourceEntry
from drkit.vault.site import Site

DATA = "data"
DataState = Mapping[str, SourceEntry | str]
"""The fingerprints of each source, or why it cannot be read."""
_BLOCK_BYTES = 1024 * 1024


def open_copy(site: Site, report: RestoreReport, directory: Path, reporter: Reporter) -> DrillCluster:
    """Connect to a rehearsal's servers, without production's addresses, tokens, external databases and own commands."""
    config = site.config
    history = read_history(open_journal(report.target, report.restore).path)
    cluster = ClusterConfig(
        name=config.cluster.name,
        kubeconfig="ssh",
        ssh=write_host_keys(directory / "known_hosts", config, history),
        servers=[Server(**host) for host in list_hosts(history, "server")],
        agents=[Server(**host) for host in list_hosts(history, "agent")],
    )
    settings = {
        "cluster": cluster,
        "drills": DrillsConfig(),
        "databases": [entry for entry in config.databases if isinstance(entry, CnpgDatabase)],
        "command_sources": [entry for entry in config.command_sources if entry.preset],
        "fingerprints": "content",
    }
    copy = open_target_cluster(config.model_copy(update=settings), site.file, reporter)
    if read_restore_id(copy.kube) != report.restore:
        raise TargetNotEmpty(f"{cluster.servers[0].address} is not the rehearsal's cluster", "nothing was upgraded")
    return copy


def read_data(config: Config) -> DataState:
    """Read the databases and volumes as a backup would, and keep only their fingerprints."""
    state: dict[str, SourceEntry | str] = {}
    for source in discover_sources(start_discovery(config)):
        if kind_of(source).is_namespaced(source.name):
            try:
                state[source.name] = watchdog.Watchdog(config.stall_timeout).run(partial(_fingerprint, source))
            except DrkitError as error:
                state[source.name] = error.message
    return state


def _fingerprint(source: Source) -> SourceEntry:
    with source.open() as stream:
        while block := os.read(stream.fileno(), _BLOCK_BYTES):
            watchdog.note_progress(len(block))
        stream.finish()
        return SourceEntry(name=source.name, kind=source.kind, vault="", status=OK, details=stream.details())


def compare_data(before: DataState, after: DataState, config: Config) -> Iterator[Finding]:
    """Yield a finding for each source. Applications write to the copy too, so only a shrinkage is an error."""
    for name, old in before.items():
        new = after.get(name, "no longer found")
        finding = partial(Finding, code=DATA, subject=name)
        if isinstance(old, str):
            yield finding(severity=Severity.WARNING, message=f"not compared: {old}")
        elif isinstance(new, str):
            yield finding(message=new)
        elif losses := list(
            detect_shrinkage(new, {"": kind_of(old).measure(old)}, config.shrinkage.ignore, partial=())
        ):
            yield finding(message=f"shrank: {losses[0].description}")
        elif changes := [change.item for change in kind_of(new).diff(old, new)]:
            yield finding(severity=Severity.WARNING, message=f"changed: {join_truncated(changes, 5)}")
        else:
            yield finding(severity=Severity.OK, message="equal")
