"""A repair from its proposal to a protected cluster: the nodes, ``drkit.yaml``, the data, and a backup.

Each part can be repeated. The gate in the cluster says which data is still missing, so no data is loaded twice.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from drkit.backup.recovery_key.install import move_to_disk
from drkit.cluster.k3s import API_PORT
from drkit.cluster.kube.connect import connect_cluster
from drkit.cluster.kube.kubeconfig import API_SERVER_NAME, load_kubeconfig, render_kubeconfig
from drkit.common import state
from drkit.common.errors import DrkitError
from drkit.common.findings import Finding
from drkit.common.progress import Reporter
from drkit.common.text_format import join_host_port
from drkit.common.values import Value
from drkit.config import loader
from drkit.config.model import Config
from drkit.config.references import KeyPath
from drkit.config.sections import LIVE_TARGET, Server
from drkit.restore.engine.new_machines import list_machines, write_host_keys
from drkit.restore.engine.open_backups import Backups, open_backups
from drkit.restore.engine.previous_runs import find_resumable, read_previous, read_restore
from drkit.restore.engine.report import RestoreReport, build_report
from drkit.restore.rebuild.node_steps import RestoreDatastore
from drkit.restore.repair.run import (
    RepairProposal,
    find_recovered,
    find_unfinished_repair,
    last_finished_repair,
    propose_repair,
    require_still_broken,
    run_repair,
)
from drkit.restore.run import resume
from drkit.restore.undo.run import undo
from drkit.setup.adoption.adopt_cluster import protect_again
from drkit.setup.adoption.switch_config import adoption_directory, as_setting, install_key_on_spares
from drkit.steps.plan_contents import Role
from drkit.steps.repair import REPAIR_JOURNALS, LostSource
from drkit.steps.request import RestoreRequest
from drkit.steps.restore_journal import RestoreHistory, open_journal
from drkit.steps.restore_summaries import RestoreSummary
from drkit.target.gate.admission_policy import read_gate
from drkit.target.machines import CreatedMachine
from drkit.vault.borg_command import Purpose
from drkit.vault.site import Site, open_site

_ROLES: dict[str, Role] = {"servers": "server", "agents": "agent"}


class RepairResult(Value):
    """The outcome of each part. Without a report of the nodes, nothing was broken."""

    proposal: RepairProposal
    nodes: RestoreReport | None = None
    data: RestoreReport | None = None
    protection: tuple[Finding, ...] = ()

    @property
    def is_partial(self) -> bool:
        reports = [report for report in (self.nodes, self.data) if report]

        return any(report.partial for report in reports) or any(finding.is_failure for finding in self.protection)


def repair_cluster(
    site: Site, request: RestoreRequest, approve: Callable[[RepairProposal], None], reporter: Reporter
) -> RepairResult:
    """Find what is lost, have its repair approved, and carry that out. An unfinished repair is continued instead.

    Args:
        approve: shows the proposal, and raises to decline it.

    Raises:
        ClusterIsLost: no node is left.
    """
    backups = open_backups(site, request, reporter)
    unfinished = None if request.nodes else _find_repair_to_continue(backups)

    if unfinished:
        proposal = _proposal_to_continue(unfinished, request)
    else:
        proposal = propose_repair(backups, request)
    if proposal.plan is None:
        return RepairResult(proposal=proposal)

    approve(proposal)
    if not unfinished:
        require_still_broken(backups, proposal.plan)

    if unfinished and unfinished.succeeded:
        history = read_restore(unfinished.path)
    else:
        report = run_repair(site, backups, proposal.plan, resumed=unfinished.restore_id if unfinished else "")
        history = read_restore(open_journal(REPAIR_JOURNALS, report.restore).path)

    try:
        file = move_to_disk(site.file)
        _switch_nodes(file, history)
        data = _load_lost_data(file, history, request, reporter)
    except DrkitError as error:
        error.add_hint("the nodes are repaired; to finish, run: drkit restore")
        raise

    protection = tuple(protect_again(file, reporter))
    last_finished_repair(site.config).write(history.restore_id)
    return RepairResult(proposal=proposal, nodes=build_report(history.plan, history), data=data, protection=protection)


def _find_repair_to_continue(backups: Backups) -> RestoreSummary | None:
    """Return the unfinished repair. One that has become obsolete is given up."""
    unfinished = find_unfinished_repair(backups.config)
    if unfinished is None:
        return None

    history = read_restore(unfinished.path)
    recovered = find_recovered(backups, history)
    if not recovered:
        return unfinished

    backups.reporter.note(
        f"giving up the interrupted repair {history.restore_id}: {', '.join(recovered)} has recovered"
    )
    created = [machine.server.name for machine in CreatedMachine.all_of(history).values()]
    if created and history.plan.request.replace_servers:
        backups.reporter.warn(f"delete the machines that it has created, at your provider: {', '.join(created)}")

    last_finished_repair(backups.config).write(history.restore_id)
    return None


def _proposal_to_continue(unfinished: RestoreSummary, request: RestoreRequest) -> RepairProposal:
    plan = read_restore(unfinished.path).plan
    assert plan.survey.repair is not None  # noqa: S101 - only repairs have these journals

    pending = [step for step in plan.steps_of(RestoreDatastore) if step.id not in unfinished.completed_steps]

    return RepairProposal(
        nodes=plan.survey.repair.nodes,
        actions=(f"continue the interrupted repair {unfinished.restore_id}",),
        losses=tuple(
            f"the changes to Kubernetes objects since backup {plan.point_of(step.source)}" for step in pending
        ),
        plan=plan.replace(request=plan.request.resumed_with(request)),
    )


def _switch_nodes(file: Path, history: RestoreHistory) -> None:
    """Put the new nodes in the place of the lost ones in ``drkit.yaml``. A spare that has become a node is none."""
    config = loader.load_config(file)
    cluster = config.cluster
    repair = history.plan.survey.repair
    if repair is None or not repair.lost:
        return

    machines = CreatedMachine.all_of(history)
    lost_hosts = {host for node in repair.lost for host in (node.name, node.address, *node.ips)}
    directory = adoption_directory(file, history.restore_id)
    changes: dict[KeyPath, Any] = {}

    for key, role in _ROLES.items():
        new = list_machines(history, role)
        taken = lost_hosts.union(machine["name"] for machine in new)
        kept = [node for node in getattr(cluster, key) if taken.isdisjoint({node.name, node.address})]

        # A list of k3s servers must be complete. Without one, drkit finds them through the API.
        if cluster.servers or role == "agent":
            changes["cluster", key] = [*(node.model_dump(exclude_none=True) for node in kept), *new] or None

    if machines:
        ssh = write_host_keys(directory / "known_hosts", config, history)
        changes["cluster", "ssh", "known_hosts"] = as_setting(ssh.known_hosts, file)
        install_key_on_spares(config, history, ssh)
        changes |= _without_used_spares(config, history)

    if config.drills.watchdog in lost_hosts:
        changes["drills", "watchdog"] = None

    server = repair.server.address if repair.server else next(iter(machines.values())).server.address
    if kubeconfig := _redirect_kubeconfig(cluster.kubeconfig, lost_hosts, server, directory):
        changes["cluster", "kubeconfig"] = as_setting(kubeconfig, file)

    loader.update_config(file, changes)


def _without_used_spares(config: Config, history: RestoreHistory) -> dict[KeyPath, Any]:
    name = history.plan.target
    target = config.targets[name]
    if target.creates_machines:
        return {}

    used = {machine.name for machine in history.plan.machines}
    changes: dict[KeyPath, Any] = {}
    for key in ("servers", "agents"):
        spares = [spare for spare in getattr(target, key) if isinstance(spare, Server)]
        left = [spare.model_dump(exclude_none=True) for spare in spares if spare.name not in used]
        changes["targets", name, key] = left or None

    return changes


def _redirect_kubeconfig(old: Path | str | None, lost_hosts: set[str], server: str, directory: Path) -> Path | None:
    """Write a kubeconfig with the same account for a living k3s server, if the old one names a lost one."""
    if not isinstance(old, Path):
        return None

    access = load_kubeconfig(old)
    url = urlsplit(access.server)
    if url.hostname not in lost_hosts or url.hostname == server:
        return None

    new_url = f"https://{join_host_port(server, url.port or API_PORT)}"
    file = directory / "kubeconfig"
    state.write_durably(file, render_kubeconfig(replace(access, server=new_url, server_name=API_SERVER_NAME)))
    return file


def _load_lost_data(
    file: Path, history: RestoreHistory, request: RestoreRequest, reporter: Reporter
) -> RestoreReport | None:
    plan = history.plan
    lost = plan.survey.repair.data.sources if plan.survey.repair else ()
    if not lost:
        return None

    site = open_site(file, purpose=Purpose.RESTORE)
    api = connect_cluster(site.config.cluster)
    gate = read_gate(api) if api else None

    awaited = {data.source for data in gate.awaits} if gate else set()
    selectors = tuple(dict.fromkeys(item.selector for item in lost if item.source in awaited))
    if not selectors:
        return _finish_checks(site, history.restore_id, lost, reporter)

    # The user has approved this with the repair. Whatever the undo overwrites, it saves.
    undo_request = RestoreRequest(
        only=selectors,
        from_vault=request.from_vault,
        new_nodes=tuple(machine.name for machine in plan.machines),
        allow_data_loss=request.allow_data_loss or plan.request.allow_data_loss,
    )
    return undo(site, undo_request, approve=lambda _: None, reporter=reporter).report


def _finish_checks(site: Site, repair_id: str, lost: Sequence[LostSource], reporter: Reporter) -> RestoreReport | None:
    """Continue the repair's own undo, if it was interrupted after its loads. Ids sort by time."""
    interrupted = find_resumable(read_previous(site.config, LIVE_TARGET))
    if interrupted is None or interrupted.restore_id < repair_id:
        return None

    is_for_lost_data = any(item.selector in interrupted.plan.request.only for item in lost)
    if not is_for_lost_data:
        return None

    return resume(site, RestoreRequest(target=LIVE_TARGET), lambda _: None, reporter)
