"""How a stake saves live data: in a recovery point of its own, which the journal records."""

from collections.abc import Sequence

from drkit.backup.create_point import create_point
from drkit.common import stall_timer
from drkit.common.clock import SystemClock
from drkit.common.errors import BackupFailed, PreflightFailed
from drkit.common.progress import Reporter
from drkit.sources.interfaces.source import Source
from drkit.sources.interfaces.source_discovery import InventoryReport
from drkit.steps.base import RestoreContext, StepCall
from drkit.steps.results import SavedEntry
from drkit.vault.points.descriptor import Descriptor
from drkit.vault.site import Site


class CannotSave(PreflightFailed):
    """Live data that a step would overwrite or abandon could not be stored."""


def store_all(
    site: Site, sources: Sequence[Source], reporter: Reporter, inventory: InventoryReport | None = None
) -> Descriptor:
    """Return a new recovery point that has each of the sources completely, or raise ``CannotSave``."""
    try:
        with stall_timer.own_deadline():
            outcome = create_point(site, sources, SystemClock(), reporter, inventory=inventory, before_undo=True)
    except BackupFailed as error:
        raise CannotSave(f"cannot save the live data: {error.message}", error.hint) from error

    stored = {entry.name for entry in outcome.descriptor.sources if entry.ok and entry.vault not in outcome.unsealed}
    if failed := sorted({source.name for source in sources} - stored):
        raise CannotSave(f"cannot save {', '.join(failed)}", "fix the errors above")

    return outcome.descriptor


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
    descriptor = store_all(context.site, sources, context.reporter) if sources else None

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
