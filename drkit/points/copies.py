"""Fall back to another vault's copy of a source when an archive cannot be read.

Each vault gets a dump of its own, with its own checksum and fingerprint. A read therefore cannot continue in the middle
of another copy: the work starts again, and everything after it must use that copy's descriptor entry.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, TypeVar

from drkit import process
from drkit.errors import DrkitError
from drkit.points.descriptor import SourceEntry

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

_Result = TypeVar("_Result")


class Copies(Mapping[str, SourceEntry]):
    """The copy in use for each source name, with fallback to another vault's copy.

    Each vault gets its own dump, with its own checksum and fingerprint. A failed read therefore cannot continue in
    another copy: the work starts again, and all later steps must use that copy's descriptor entry.

    Args:
        entries: all usable copies, in order of preference.
    """

    def __init__(self, entries: Iterable[SourceEntry]) -> None:
        self._all: dict[str, list[SourceEntry]] = {}
        for entry in entries:
            self._all.setdefault(entry.name, []).append(entry)
        self._in_use = {name: copies[0] for name, copies in self._all.items()}

    def __getitem__(self, name: str) -> SourceEntry:
        return self._in_use[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._in_use)

    def __len__(self) -> int:
        return len(self._in_use)

    def is_usable(self, entry: SourceEntry) -> bool:
        """Return whether this copy may be read."""
        return entry in self._all[entry.name]

    def use(self, entry: SourceEntry) -> None:
        """Use this copy of its source from now on."""
        self._in_use[entry.name] = entry

    def with_fallback(self, work: Callable[[], _Result], warn: Callable[[str], None]) -> _Result:
        """Call ``work``, and call it again with the next copy whenever it cannot read an archive.

        Args:
            work: looks its sources up in this mapping, reads them with ``drkit.restore.stream``, and can be repeated.
            warn: receives a message for each fallback.

        Raises:
            DrkitError: no copy of a source can be read, or ``work`` failed for another reason.
        """
        failures: dict[str, dict[str, DrkitError]] = {}
        while True:
            try:
                return work()
            except DrkitError as error:
                failed = error.unreadable
                if failed is None or failed not in self._all.get(failed.name, ()) or process.ending():
                    raise
                errors = failures.setdefault(failed.name, {})
                errors[failed.vault] = error
                untried = [copy for copy in self._all[failed.name] if copy.vault not in errors]
                if not untried:
                    error.message = "\n".join(failure.message for failure in errors.values())
                    error.passes = any(failure.passes for failure in errors.values())
                    raise
                self.use(untried[0])
                warn(fallback_message(failed.name, failed.vault, untried[0].vault, error))


def fallback_message(what: str, failed: str, instead: str, error: DrkitError) -> str:
    """Return the warning for a fallback to another vault."""
    reason = error.message.partition("\n")[0]
    return f"cannot read {what} from vault {failed}, using the copy in vault {instead}: {reason}"
