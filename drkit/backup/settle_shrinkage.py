"""End the alarm about a loss that an undo has made good.

Content that grows again is no such evidence, because the new rows may be others. So a backup alone never does this.
"""

from __future__ import annotations

from collections.abc import Collection

from drkit.backup.run import BackupRequest, backup
from drkit.backup.shrinkage import detect_shrinkage
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError
from drkit.common.progress import Reporter
from drkit.sources.kinds import find_kind, kind_of
from drkit.vault.points import signing
from drkit.vault.points.accepted_losses import accept_shrinkage
from drkit.vault.points.catalog import Catalog, open_descriptor
from drkit.vault.points.descriptor import Shrinkage, SourceEntry
from drkit.vault.points.model import Point
from drkit.vault.site import Site


def settle_shrinkage(site: Site, points: Collection[Point], reporter: Reporter) -> None:
    """Take a backup, and accept the shrinkage of each point whose losses it has back. A failure is only a warning.

    Args:
        points: those whose shrunken sources have just been restored to an earlier state.
    """
    groups = {find_kind(loss.source).traits.group for point in points for loss in point.shrinkage}
    if not groups:
        return
    reporter.note("the newest backup contains the mistake: taking another one")
    try:
        new = backup(site, BackupRequest(scope=groups.pop() if len(groups) == 1 else ""), lambda _: None, reporter).id
        catalog = site.read_catalog()
        settled = [
            point for point in points if new and all(_is_back(site, catalog, loss, new) for loss in point.shrinkage)
        ]
        signer = signing.load_or_create_signer(site.config, may_create=False)
        accept_shrinkage(settled, site.vaults, signer, SystemClock().now())
    except DrkitError as error:
        reporter.warn(f"{error.message}; run drkit backup, then drkit accept")


def _is_back(site: Site, catalog: Catalog, loss: Shrinkage, new: str) -> bool:
    before, after = (_read_entry(site, catalog.find(point), loss) for point in (loss.last_good, new))
    if not (before and after and after.ok):
        return False
    earlier = {loss.last_good: kind_of(before).measure(before)}
    return not any(detect_shrinkage(after, earlier, site.config.shrinkage.ignore, partial=()))


def _read_entry(site: Site, point: Point, loss: Shrinkage) -> SourceEntry | None:
    entries = open_descriptor(point, site.vaults, site.verifier).sources
    return next((entry for entry in entries if (entry.name, entry.vault) == (loss.source, loss.vault)), None)
