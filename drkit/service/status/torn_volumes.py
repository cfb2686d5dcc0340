"""The volumes in the status whose newest backup was copied while an application kept rewriting it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from drkit.backup.verify.recoverability import Recoverability
from drkit.common.errors import DrkitError
from drkit.common.findings import Finding
from drkit.service.status.facts import StatusFacts
from drkit.service.status.findings import risk
from drkit.service.status.model import ACCEPTABLE
from drkit.sources.volumes.details import QUIET_HINT, VolumeDetails
from drkit.sources.volumes.kind import Volumes
from drkit.vault.points.catalog import Catalog, open_descriptor
from drkit.vault.site import Site


def read_torn_volumes(site: Site, catalog: Catalog, backups: Recoverability) -> dict[str, str]:
    """Return what is doubtful about each such source, by its name. Files that a dump covers do not count."""
    newest = {(source.point, source.source) for source in backups.sources if not source.removed}

    torn = {}
    for point in catalog.points:
        volumes = {entry.name for entry in point.summary.sources if entry.kind == Volumes.name}
        names = {name for name in volumes if (point.id, name) in newest}
        if not names:
            continue

        with suppress(DrkitError):  # an unreachable vault and a damaged descriptor have their own findings
            for entry in open_descriptor(point, site.vaults, site.verifier).sources:
                if entry.name in names and VolumeDetails.of(entry).copied_while_running:
                    torn[entry.name] = VolumeDetails.of(entry).describe_torn_files()

    return torn


def check_torn_volumes(facts: StatusFacts) -> Iterator[Finding]:
    """Yield a risk for each of them."""
    for name, description in facts.torn_volumes.items():
        hint = f"drkit backup  # first: {QUIET_HINT}"
        yield risk(f"source/{name}/running", f"{name} was {description}", hint, code=ACCEPTABLE)
