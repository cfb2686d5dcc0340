"""End the shrinkage alarm after an undo has restored the lost data.

A backup raises that alarm if a source has lost half of its content, and it normally lasts until ``drkit accept``. At
the end of ``drkit undo``, this module takes another backup. If the data is back in it, the module accepts the shrinkage
for the user: it stores a signed record in the vaults, and retention stops protecting the points around the loss.

A backup alone never ends the alarm: a table that has grown again may have other rows than those that it lost.
"""

from __future__ import annotations

import logging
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

_log = logging.getLogger(__name__)


def settle_shrinkage(site: Site, points: Collection[Point], reporter: Reporter) -> None:
    """Take a backup, and accept the shrinkage of each point whose lost data is in it. A failure is only a warning.

    Args:
        points: those whose shrunken sources have just been restored to an earlier state.
    """
    groups = {find_kind(loss.source).traits.group for point in points for loss in point.shrinkage}
    if not groups:
        return

    # A group is "cluster" or "databases". A request without a scope backs up both.
    request = BackupRequest(scope=groups.pop()) if len(groups) == 1 else BackupRequest()
    reporter.note("the newest backup contains the mistake: taking another one")

    try:
        report = backup(site, request, confirm=lambda _: None, reporter=reporter)
        settled = _settled_points(site, points, report.id)

        signer = signing.load_or_create_signer(site.config, may_create=False)
        accept_shrinkage(settled, site.vaults, signer, SystemClock().now())
    except DrkitError as error:
        reporter.warn(f"{error.message}; run drkit backup, then drkit accept")


def _settled_points(site: Site, points: Collection[Point], new_id: str | None) -> list[Point]:
    """Return the points whose lost data is all in the new point. ``new_id`` is None if there was nothing to back up."""
    catalog = site.read_catalog()
    if not new_id:
        return []

    settled = []
    for point in points:
        if all(_is_back(site, catalog, loss, new_id) for loss in point.shrinkage):
            settled.append(point)
        else:
            _log.info("keeping the shrinkage alarm of %s: data is still missing in %s", point.id, new_id)

    return settled


def _is_back(site: Site, catalog: Catalog, loss: Shrinkage, new_id: str) -> bool:
    """Return whether the source is complete in the new point, and has not shrunk since its last good backup."""
    before = _read_entry(site, catalog.find(loss.last_good), loss)
    after = _read_entry(site, catalog.find(new_id), loss)
    if before is None or after is None or not after.ok:
        return False

    earlier = {loss.last_good: kind_of(before).measure(before)}
    return not any(detect_shrinkage(after, earlier, site.config.shrinkage.ignore, partial=()))


def _read_entry(site: Site, point: Point, loss: Shrinkage) -> SourceEntry | None:
    for entry in open_descriptor(point, site.vaults, site.verifier).sources:
        if entry.name == loss.source and entry.vault == loss.vault:
            return entry
    return None
