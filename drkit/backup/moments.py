"""The order of a backup's reads, which gives each application one *moment*.

An application stores a file first, and then the row that refers to it. So its rows are read first, and its files after
them: each restored row then finds its file. The files were transferred once before the point was begun, so that last
read takes only what has changed since.

Several volumes of one application are read again too. They are from one moment if at most one has changed meanwhile.

An application with a pause is read by itself, so that it does not wait for the data of others.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from drkit.backup.transfer_sources import Transfers
from drkit.common.errors import DrkitError, Interrupted
from drkit.sources.interfaces.linked_source import LinkedSource, Pause, Transfer
from drkit.sources.interfaces.source import AfterHook, Details, Source
from drkit.sources.kinds import find_pauses, group_by_application, namespace_of
from drkit.vault.points.applications import Application

_PAUSE_HINT = "if they must match, set stop: true in their entries under volumes, or add hooks"


@dataclass(frozen=True, kw_only=True)
class Moment:
    """What is read together: first ``sources``, and then the linked sources in ``files`` once more."""

    sources: Sequence[Source]
    files: Sequence[Source] = ()
    pauses: Sequence[Pause] = ()


def plan_moments(
    sources: Sequence[Source], transferred: Mapping[str, Transfer], applications: Iterable[Application]
) -> list[Moment]:
    """Return the moments, which have each source that is not linked once. The first one has no pause.

    Args:
        transferred: the result of each linked source whose first transfer has succeeded, by its name.
    """
    needs_pause = {name for pause in find_pauses(sources) for name in pause.sources}
    with_files = {name for name, transfer in transferred.items() if name in needs_pause or _has_own_files(transfer)}

    paused = []
    unpaused_files = []
    for names in group_by_application((source.name for source in sources), with_files, applications):
        members = [source for source in sources if source.name in names]
        dumps = [source for source in members if not isinstance(source, LinkedSource)]
        files = [source for source in members if source.name in with_files]

        if pauses := find_pauses(members):
            paused.append(Moment(sources=dumps, files=files, pauses=pauses))
        else:
            has_other_data = len(dumps) + len(files) > 1
            unpaused_files += files if has_other_data else []

    in_pauses = {source.name for moment in paused for source in moment.sources}
    others = [source for source in sources if source.name not in in_pauses and not isinstance(source, LinkedSource)]
    return [Moment(sources=others, files=unpaused_files), *paused]


def _has_own_files(transfer: Transfer) -> bool:
    return not Details.model_validate(transfer.details).has_only_dumped


def read_moment(
    moment: Moment, store: Callable[[Sequence[Source]], None], transfers: Transfers, warn: Callable[[str], None]
) -> list[AfterHook]:
    """Read the sources of a moment, and return what a restore of any of them has to run.

    Args:
        store: stores sources that are not linked in their vaults.
    """
    after_hooks: list[AfterHook] = []

    with ExitStack() as stack:
        for pause in moment.pauses:
            after_hooks += stack.enter_context(_holding(pause, transfers, warn))

        store(moment.sources)

        for pause in moment.pauses:
            stack.enter_context(pause.hold_servers(warn))

        transfers.catch_up(moment.files)

    if not moment.pauses:
        _record_different_moments(moment.files, transfers)
    return after_hooks


def _record_different_moments(files: Iterable[Source], transfers: Transfers) -> None:
    """Give a gap to the volumes of a namespace that were written at once. Rows and files fit by their order."""
    transferred = transfers.transferred(running=transfers.running())

    busy = defaultdict(list)
    for name in sorted(source.name for source in files):
        if name in transferred and transferred[name].is_busy:
            busy[namespace_of(name), transferred[name].has_rows].append(name)

    for first, *others in busy.values():
        if others:
            text = (
                f"it is not from the same moment as {', '.join(others)}, because all were being written; {_PAUSE_HINT}"
            )
            transfers.add_gap(first, "moment", text)


@contextmanager
def _holding(pause: Pause, transfers: Transfers, warn: Callable[[str], None]) -> Iterator[Sequence[AfterHook]]:
    """Hold a pause during the block. If it cannot begin or end, only the sources that need it fail."""
    stack = ExitStack()
    after_hooks: Sequence[AfterHook] = ()

    with _failing_only(pause.sources, transfers):
        after_hooks = stack.enter_context(pause.hold(warn))

    try:
        yield after_hooks
    finally:
        with _failing_only(pause.sources, transfers):
            stack.close()


@contextmanager
def _failing_only(names: Collection[str], transfers: Transfers) -> Iterator[None]:
    try:
        yield
    except Interrupted:
        raise
    except DrkitError as error:
        transfers.fail(names, error)
