"""How a stake saves live data: in a recovery point of its own, which the journal records."""

from collections.abc import Sequence
from datetime import timedelta

from drkit.backup.create_point import create_point
from drkit.cluster.nodes.base import Node
from drkit.common import process, stall_timer
from drkit.common.clock import SystemClock
from drkit.common.errors import BackupFailed, DrkitError, PreflightFailed
from drkit.common.progress import Reporter
from drkit.sources.interfaces.source import Source
from drkit.sources.interfaces.source_discovery import InventoryReport
from drkit.sources.inventory.host_paths import find_host_data
from drkit.sources.inventory.storage import read_storage
from drkit.sources.inventory.volumes import list_directories
from drkit.steps.base import RestoreContext, StepCall
from drkit.steps.repair import DataDirectory
from drkit.steps.results import DirectoriesEntry, SavedEntry
from drkit.target.admin_api import AdminApi
from drkit.vault.points.descriptor import Descriptor
from drkit.vault.site import Site

_KEEP_CARRIED_OVER = timedelta(days=14)
"""Such data lives on in the cluster. It includes the volumes that are too large for ordinary backups."""


class CannotSave(PreflightFailed):
    """Live data that a step would overwrite or abandon could not be stored."""


def store_all(
    site: Site,
    sources: Sequence[Source],
    reporter: Reporter,
    inventory: InventoryReport | None = None,
    *,
    is_carried_over: bool,
) -> Descriptor:
    """Return a new recovery point that has each of the sources completely, or raise ``CannotSave``."""
    clock = SystemClock()
    expiry = clock.now() + _KEEP_CARRIED_OVER if is_carried_over else None

    try:
        with stall_timer.own_deadline():
            outcome = create_point(
                site, sources, clock, reporter, inventory=inventory, before_undo=True, keep_until=expiry
            )
    except BackupFailed as error:
        raise CannotSave(f"cannot save the live data: {error.message}", error.hint) from error

    stored = {entry.name for entry in outcome.descriptor.sources if entry.ok and entry.vault not in outcome.unsealed}
    if failed := sorted({source.name for source in sources} - stored):
        raise CannotSave(f"cannot save {', '.join(failed)}", "fix the errors above")

    return outcome.descriptor


def look_for_volumes(call: StepCall, nodes: Sequence[Node]) -> None:
    """Record where these nodes have volumes now. A ``hostPath`` or a static volume may be newer than the plan.

    Call this while k3s runs. Only the API server knows of such a directory.
    """
    context = call.context
    by_name = {node.name: node for node in nodes}

    try:
        storage = read_storage(context.shared(AdminApi).fail_fast_reader())
    except DrkitError as error:
        process.check_interrupt()
        if not context.directories:
            context.reporter.warn(f"only local-path and the volumes of the backup can be saved: {error.message}")
        return

    found = [
        DataDirectory(node=node, claim=claim, path=path)
        for claim, node, path in list_directories(storage, find_host_data(storage, by_name))
        if node in by_name
    ]
    call.record(DirectoriesEntry(directories=tuple(found)))
    context.directories += found


def save_sources(
    call: StepCall,
    what: str,
    sources: Sequence[Source],
    *,
    node: str = "",
    node_time: str = "",
    is_carried_over: bool = False,
) -> None:
    """Store the sources, if there are any, and tell the journal and the user where they are.

    Args:
        what: names them in the message, in the plural.
        node: the node that has them, if that is the stake.
        node_time: the time on that node, which tells later what has changed since.
        is_carried_over: the later steps read them from there.

    Raises:
        CannotSave: one of them could not be stored.
    """
    context = call.context
    assert context.site is not None  # noqa: S101 - only a context that checks a plan has none
    descriptor = None
    if sources:
        descriptor = store_all(context.site, sources, context.reporter, is_carried_over=is_carried_over)

    names = tuple(source.name for source in sources)
    saved = SavedEntry(
        point=descriptor.id if descriptor else "",
        sources=names,
        node=node,
        node_time=node_time,
        is_carried_over=is_carried_over,
    )
    call.record(saved)
    context.saves.append(saved)

    if descriptor:
        context.reporter.note(f"{what} are saved in backup {descriptor.id}")
    if descriptor and is_carried_over:
        carry_over(context, descriptor)


def carry_over(context: RestoreContext, saved: Descriptor) -> None:
    """Have all later steps read the saved sources, if possible from the vault that they have used so far."""
    sources = context.sources

    for name in {entry.name for entry in saved.sources if entry.ok}.intersection(sources):
        entries = [entry for entry in saved.sources if entry.name == name and entry.ok]
        sources.use(next((entry for entry in entries if entry.vault == sources[name].vault), entries[0]))
