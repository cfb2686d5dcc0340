"""The last steps of a repair: ``drkit.yaml`` gets the new nodes, and an undo loads the lost data into the cluster."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from drkit.cluster.k3s import API_PORT
from drkit.cluster.kube.kubeconfig import API_SERVER_NAME, load_kubeconfig, render_kubeconfig
from drkit.common import state
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.text_format import join_host_port
from drkit.config import loader
from drkit.config.references import KeyPath
from drkit.config.sections import LIVE_TARGET
from drkit.restore.engine.new_machines import (
    adoption_directory,
    as_setting,
    install_key_on_spares,
    list_machines,
    write_host_keys,
)
from drkit.restore.engine.previous_runs import read_previous
from drkit.restore.rebuild.node_setups import DATASTORE
from drkit.restore.repair.living_nodes import config_file, repair_of
from drkit.restore.repair.lost_data import describe_orphaned_rows
from drkit.restore.repair.revert_steps import RestoreSettings, awaited_data
from drkit.restore.repair.stakes import LOST_NODES
from drkit.restore.run import resume
from drkit.restore.undo.run import undo
from drkit.steps.base import RESULT_IS_NEEDED, RestoreContext, Step, StepCall, StepCategory
from drkit.steps.plan_contents import Role
from drkit.steps.repair import REPAIR_JOURNALS, LostSource
from drkit.steps.request import RestoreRequest
from drkit.steps.restore_journal import RestoreHistory, open_journal, read_history
from drkit.steps.restore_summaries import RestoreSummary
from drkit.steps.results import StepResult
from drkit.target.gate.keeper import gatekeeper
from drkit.target.machines import CreatedMachine
from drkit.vault.borg_command import Purpose
from drkit.vault.site import open_site

_ROLES: dict[str, Role] = {"servers": "server", "agents": "agent"}


class SwitchNodes(Step):
    """From here on, every command finds the new nodes."""

    action = "switch-nodes"
    title = "put the new nodes in the place of the lost ones in drkit.yaml"
    category = StepCategory.CLUSTER

    def run(self, call: StepCall) -> None:
        file = config_file(call.context)
        history = read_history(open_journal(REPAIR_JOURNALS, call.context.restore_id).path)
        changes = _settings_with_new_nodes(file, history, call.context)

        previous = loader.read_settings(loader.read_config_text(file), changes)
        call.before_change(RestoreSettings(settings=tuple(previous.items())))
        loader.update_config(file, changes)


def _settings_with_new_nodes(file: Path, history: RestoreHistory, context: RestoreContext) -> dict[KeyPath, Any]:
    """Write the new host keys and kubeconfig, and return the changes to ``drkit.yaml``. None removes a setting."""
    config = context.config
    cluster = config.cluster
    repair = repair_of(context)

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

    if config.drills.watchdog in lost_hosts:
        changes["drills", "watchdog"] = None

    server = repair.server.address if repair.server else next(iter(machines.values())).server.address
    if kubeconfig := _redirect_kubeconfig(cluster.kubeconfig, lost_hosts, server, directory):
        changes["cluster", "kubeconfig"] = as_setting(kubeconfig, file)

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


class LoadedData(StepResult):
    """``undo`` is the id of the undo that has loaded the data; empty if there was nothing to load."""

    unmasked = ("undo",)

    undo: str = ""


class LoadLostData(Step):
    """Runs an undo, which saves whatever it overwrites. That undo's journal says what is loaded already."""

    action = "load-data"
    instead_of_done = RESULT_IS_NEEDED
    title = "restore the data of the lost nodes: from their own files if they have answered, or else from the backup"
    stakes = (LOST_NODES,)

    def run(self, call: StepCall) -> LoadedData:
        context = call.context
        earlier = _find_own_undo(context)
        rescued = _rescued_volumes(context)
        loads = _choose_loads(context, rescued)

        if earlier is None and awaited_data(context):
            needed = {item.source for item in loads}
            needless = [data for data in awaited_data(context) if data.source not in needed]
            gatekeeper(call).change(lambda gate: gate.without(needless))

        context.close()  # the undo takes the cluster's lease and its gate
        try:
            self._load(call, loads, rescued, earlier)
        except DrkitError as error:
            error.add_hint(f"the nodes are repaired; to finish, run: {context.plan.command}")
            error.explains_resume = True
            if error.loss_ids or isinstance(error, PreflightFailed):
                error.loss_ids = (self.id,)
            raise

        finished = _find_own_undo(context)
        _report_mismatches(call, loads, rescued, finished)
        return LoadedData(undo=finished.restore_id if finished else "")

    def _load(
        self, call: StepCall, loads: Sequence[LostSource], rescued: dict[str, str], earlier: RestoreSummary | None
    ) -> None:
        context = call.context
        if not loads or (earlier and earlier.finished):
            return

        request = RestoreRequest(
            from_vault=context.request.from_vault, allow_data_loss=context.consent.accepts(self.id)
        )

        site = open_site(config_file(context), purpose=Purpose.RESTORE)
        if earlier:
            resume(site, request.replace(target=LIVE_TARGET), lambda _: None, context.reporter)
            return

        dumps = [name for saved in context.saves if saved.is_carried_over for name in saved.sources]
        newer = {*dumps, *(item.source for item in loads)} - {DATASTORE}

        request = request.replace(
            only=tuple(dict.fromkeys(item.selector for item in loads)),
            take=tuple((source, point) for source, point in rescued.items() if source in newer),
            new_nodes=tuple(machine.name for machine in context.plan.machines),
        )
        undo(site, request, approve=lambda _: None, reporter=context.reporter)  # the user has approved the repair


def _rescued_volumes(context: RestoreContext) -> dict[str, str]:
    """Return the newest point of each source that was read from a lost node."""
    lost = {node.name for node in repair_of(context).lost}
    saves = [saved for saved in context.saves if saved.node in lost or saved.is_carried_over]

    return {source: saved.point for saved in saves for source in saved.sources}


def _choose_loads(context: RestoreContext, rescued: dict[str, str]) -> list[LostSource]:
    """Return each volume that was rescued, and the backups of all other data."""
    data = repair_of(context).data
    files = [item for item in data.files if item.source in rescued]

    copied = {item.source for item in files}
    return [*files, *(item for item in data.sources if not (item.volumes and copied.issuperset(item.volumes)))]


def _find_own_undo(context: RestoreContext) -> RestoreSummary | None:
    """Return the newest undo of lost data since the repair has begun. Ids sort by time."""
    data = repair_of(context).data
    selectors = {item.selector for item in (*data.sources, *data.files)}
    later = [run for run in read_previous(context.config, LIVE_TARGET) if run.restore_id > context.restore_id]

    return next((run for run in later if selectors.intersection(run.plan.request.only)), None)


def _report_mismatches(
    call: StepCall, loads: Sequence[LostSource], rescued: dict[str, str], finished: RestoreSummary | None
) -> None:
    """Name the files that have come back too late, and the rows whose files have not come back."""
    loaded = {source.source: source.point for source in finished.plan.sources} if finished else {}

    for item in loads:
        point = rescued.get(item.source)
        if point and finished and loaded.get(item.source) != point:
            call.partial(
                f"the newest files of {item.source}",
                reason="their node came back after the backup was loaded",
                retry=f"drkit undo {item.source} --point {point}",
            )
        elif not point and item.newer_databases:
            call.warn(describe_orphaned_rows(item))
