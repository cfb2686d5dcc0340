"""The targets in the status: whether a restore to each would start. The planner decides, as for ``--plan``."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

from drkit.common.findings import Finding, Severity
from drkit.common.progress import Reporter
from drkit.restore.assess_plan import NO_REBUILD, assess_targets
from drkit.restore.open_backups import backups_of
from drkit.service.status.findings import note, risk
from drkit.vault.linked_archives import LinkedArchives
from drkit.vault.points.catalog import Catalog, VaultListings
from drkit.vault.points.missing_archives import RecordedArchives, missing_points
from drkit.vault.site import ListedBackups, Site

_log = logging.getLogger(__name__)


def read_target_findings(
    site: Site,
    catalog: Catalog,
    listings: VaultListings,
    recorded: Mapping[str, RecordedArchives],
    linked: LinkedArchives,
    reporter: Reporter,
) -> tuple[Finding, ...]:
    """Plan a restore to each target. Return nothing while a vault is unreachable, which has its own finding."""
    if listings.unreachable:
        _log.info("not planning restores for the status: a vault is unreachable")
        return ()

    missing = missing_points(site.config.cluster.name, catalog, recorded, site.verifier)
    listed = ListedBackups(replace(catalog, missing=missing), site.vaults)
    backups = replace(backups_of(site, listed, reporter), linked=linked)
    return tuple(assess_targets(backups))


def check_targets(planner_findings: Iterable[Finding]) -> Iterator[Finding]:
    """Yield a risk if a restore would be refused or no target can rebuild the cluster, and notes for other remarks."""
    for finding in planner_findings:
        if finding.severity is Severity.OK:
            continue

        if finding.is_failure or finding.code == NO_REBUILD:
            yield risk(finding.subject, finding.message, finding.hint)
        else:
            yield note(finding.subject, finding.message, finding.hint)
