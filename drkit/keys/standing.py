"""Whether there is an escrow, and whether it keeps what is in force now; told by this machine's own record."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.keys import record
from drkit.keys.material import gather

if TYPE_CHECKING:
    from drkit.config.model import Config
    from drkit.keys.record import Record

_HINT = "export a bundle and store it away from this machine: drkit keys export"


@dataclass(frozen=True)
class Standing:
    """The last export and its differences from the current keys."""

    last: Record | None
    differences: tuple[str, ...]

    @property
    def ok(self) -> bool:
        """Whether an up-to-date escrow exists."""
        return self.last is not None and not self.differences

    @property
    def said(self) -> str:
        if self.last is None:
            return "no escrow: if this machine is lost, so are the keys to the backups"
        if self.differences:
            return f"the escrow of {self.last.made} is older than the keys: {'; '.join(self.differences)}"
        return f"exported {self.last.made}, and nothing has changed since"

    @property
    def hint(self) -> str:
        return "" if self.ok else _HINT


def stand(config: Config, text: str) -> Standing:
    """Compare the current keys with the last export from this machine.

    Raises:
        DrkitError: see ``collect_key_material``.
    """
    last = record.last(config.cluster.name)
    return Standing(last, () if last is None else tuple(record.differences(last, gather(config, text))))
