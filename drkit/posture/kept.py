"""What is known of the backups, as the audit judges it. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from drkit.clock import from_text
from drkit.observe.standing import limits
from drkit.points.select import group
from drkit.points.status import stand
from drkit.posture.snapshot import Backups, Kept

if TYPE_CHECKING:
    from collections.abc import Iterable
    from datetime import datetime

    from drkit.config.model import Config
    from drkit.points.catalogue import Catalogue
    from drkit.points.descriptor import Descriptor

_HETZNER: Final = (".your-storagebox.de", ".your-backup.de", ".hetzner.com", ".hetzner.cloud")


def place(url: str) -> str:
    """Return a vault's provider if the host name reveals it, else the host, or ``here`` for a local directory."""
    host = urlsplit(url).hostname or "" if "://" in url else ""
    if not host:
        return "here"
    return "hetzner" if host.endswith(_HETZNER) else host


def _limit(config: Config, kind: str) -> float:
    """Return the maximum backup age in seconds, based on the schedule as in ``drkit status``."""
    vault = config.vaults.get(group(kind))
    interval = limits.every(vault.schedule) if vault and vault.schedule else None
    return limits.allowed(interval, limits.UNSCHEDULED_SECONDS)


def backups(
    config: Config,
    catalogue: Catalogue,
    now: datetime,
    newest: Descriptor | None,
    connections: Iterable[tuple[str, str, int]] = (),
) -> Backups:
    """Return the state of the backups in a catalog.

    Args:
        newest: the descriptor of the newest recovery point, if readable.
    """
    status = stand(config, catalogue, now, newest)
    verified = [from_text(point.verified.at) for point in catalogue.points if point.verified]
    return Backups(
        sources=tuple(
            Kept(
                source.source,
                None if source.age is None else float(source.age),
                _limit(config, source.kind),
                from_text(source.proven) if source.proven else None,
            )
            for source in status.sources
            if not source.gone  # a removed source cannot be backed up again
        ),
        complete=not catalogue.points or not catalogue.points[0].incomplete_in,
        verified=max(verified, default=None),
        escrow=len(config.escrow.recipients),
        places=tuple(sorted(place(vault.url) for vault in config.vaults.values())),
        volumes=tuple(f"{volume.get('namespace', '')}/{volume.get('claim', '')}" for volume in status.volumes),
        connections=tuple(connections),
    )
