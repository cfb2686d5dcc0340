"""What an undo has saved of the live data, for the steps that delete what was added since the backup.

A step deletes only what this point has. It does not assume that the save was complete: a backup may leave out files
and kinds of object, and ``--no-save`` saves nothing.
"""

from __future__ import annotations

from drkit.steps.base import RestoreContext
from drkit.vault.points import archive_names, signing
from drkit.vault.points.catalog import build_catalog, open_descriptor
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.missing_archives import recorded_archives


def saved_sources(context: RestoreContext) -> dict[str, SourceEntry]:
    """Return the sources that this attempt has saved, by name. Call it through ``context.shared``, from a step's run.

    The attempt has read its catalog before the save. So its point is the one that only this machine's records have.
    """
    cluster = archive_names.slug(context.config.cluster.name)
    verifier = signing.load_verifier(context.config)
    listings = [
        recorded_archives(vault, cluster).read().listing(name)
        for name, vault in context.vaults.items()
        if name in context.config.vaults
    ]

    known_ids = {point.id for point in (*context.catalog.points, *context.catalog.missing)}
    for point in build_catalog(cluster, listings, verifier).points:
        if point.summary.before_undo and point.id not in known_ids:
            descriptor = open_descriptor(point, context.vaults, verifier)
            return {entry.name: entry for entry in point.usable(descriptor.sources)}

    return {}
