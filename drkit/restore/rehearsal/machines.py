"""The machines of a rehearsal: rebuild the cluster on them, connect to it, and remove them whatever happens."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import gettempdir

from drkit.availability.drill.target_cluster import DrillCluster, open_target_cluster
from drkit.cluster.kube.restore_record import read_restore_id
from drkit.common import process, shutdown, state
from drkit.common.clock import format_timestamp
from drkit.common.errors import DrkitError, PreflightFailed, RestoreFailed
from drkit.common.findings import Finding, Severity
from drkit.common.progress import Reporter
from drkit.config.model import Config
from drkit.config.sections import ClusterConfig, CnpgDatabase, DrillsConfig, Server
from drkit.restore.engine.new_machines import list_machines, write_host_keys
from drkit.restore.engine.prepare import Preparation
from drkit.restore.engine.report import RestoreReport
from drkit.restore.rehearsal.removal import list_rehearsals, stop_rehearsals
from drkit.restore.run import run_prepared
from drkit.steps.request import RestoreRequest
from drkit.steps.restore_journal import RestoreHistory, open_journal, read_history
from drkit.vault.site import Site

NOT_REMOVED = "not removed"
"""The code of the finding about machines that still exist."""


@dataclass
class Removal:
    """After ``removing_machines``, ``leftover`` says why the machines still exist, if they do."""

    leftover: Finding | None = None


def rebuild(preparation: Preparation) -> RestoreReport:
    """Run the restore of a rehearsal. Where a restore would ask before it changes something, refuse."""

    def refuse(consequence: str) -> None:
        raise PreflightFailed(f"a rehearsal must change nothing that exists, but {consequence}")

    return run_prepared(preparation, refuse)


def history_of(report: RestoreReport) -> RestoreHistory:
    """Return the journal from which a report was built."""
    return read_history(open_journal(report.target, report.restore).path)


@contextmanager
def open_rehearsal_cluster(production: Config, report: RestoreReport, reporter: Reporter) -> Iterator[DrillCluster]:
    """Connect to a rebuilt cluster over SSH, with a configuration that leads only to it.

    Raises:
        RestoreFailed: the cluster that answers was not built by this restore, or lists a node that was not.
    """
    with state.workspace(Path(gettempdir())) as directory:
        config = _rehearsal_config(production, history_of(report), directory)

        # No scenario of the user is beside this file. Its probes could name production.
        cluster = open_target_cluster(config, directory / "drkit.yaml", reporter)
        if read_restore_id(cluster.kube) != report.restore:
            raise RestoreFailed(f"{config.cluster.servers[0].address} is not the rehearsal's cluster")

        own_nodes = {machine.name for machine in (*config.cluster.servers, *config.cluster.agents)}
        if foreign := sorted(cluster.nodes.keys() - own_nodes):
            raise RestoreFailed(f"the rehearsal lists nodes that are not its machines: {', '.join(foreign)}")

        yield replace(cluster, disposable=True, inner_endpoints={})


def _rehearsal_config(production: Config, history: RestoreHistory, directory: Path) -> Config:
    """Return production's configuration with the nodes that the restore has built, and write their host keys.

    It leaves out what could still lead to production: the drill settings, the health URLs, databases outside the
    cluster, and dump commands that the user wrote instead of choosing a preset.
    """
    cluster = ClusterConfig(
        name=production.cluster.name,
        kubeconfig="ssh",
        restored_by=history.restore_id,  # so the identity of the live cluster is not expected here
        ssh=write_host_keys(directory / "known_hosts", production, history),
        servers=[Server(**machine) for machine in list_machines(history, "server")],
        agents=[Server(**machine) for machine in list_machines(history, "agent")],
    )

    settings = {
        "cluster": cluster,
        "drills": DrillsConfig(database=production.drills.database),
        "health": [],
        "databases": [entry for entry in production.databases if isinstance(entry, CnpgDatabase)],
        "command_sources": [entry for entry in production.command_sources if entry.preset],
        "fingerprints": "content",
    }
    return production.model_copy(update=settings)


@contextmanager
def removing_machines(site: Site, request: RestoreRequest, reporter: Reporter) -> Iterator[Removal]:
    """Remove the machines of a temporary rehearsal after the block, also after an error or a signal."""
    removal = Removal()

    with shutdown.reverting():  # after a signal, this gives the removal time before drkit exits
        try:
            yield removal
        finally:
            removal.leftover = _remove_machines(site, request, reporter)


def _remove_machines(site: Site, request: RestoreRequest, reporter: Reporter) -> Finding | None:
    hint = f"drkit rehearse stop --to {request.target}"

    if request.expires and not request.temporary:
        has_started = any(active.expires == request.expires for active in list_rehearsals(site.config).rehearsals)
        if not has_started:
            return None

        message = f"the machines stay until {format_timestamp(request.expires)}"
        return Finding(severity=Severity.WARNING, code=NOT_REMOVED, message=message, hint=hint)

    try:
        process.allow_spawning()  # an interruption forbids new child processes, but the machines must still go
        with reporter.task("removing the machines"):
            # The time of expiry distinguishes this rehearsal from others on the target.
            stop_rehearsals(site, request.target, reporter, expiring=request.expires)
    except DrkitError as error:
        # Warn at once, because an interrupted rehearsal gives no report.
        message = f"the machines still cost money: {error.message}"
        reporter.warn(f"{message}; run: {hint}")
        return Finding(code=NOT_REMOVED, message=message, hint=hint, exit_code=error.exit_code)

    return None
