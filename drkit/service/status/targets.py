"""The targets in the status: whether a restore to each would start. The planner decides, as for ``--plan``."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

from drkit.common.findings import Finding, Severity
from drkit.common.progress import Reporter
from drkit.restore.engine.assess_plan import NO_REBUILD, assess_targets
from drkit.restore.engine.open_backups import backups_of
from drkit.restore.refill.run import could_refill
from drkit.service.status.facts import StatusFacts
from drkit.service.status.findings import note, risk
from drkit.service.status.model import OWN_TOOLS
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
    findings = assess_targets(backups)

    if any(finding.code == NO_REBUILD for finding in findings) and could_refill(backups):
        return tuple(_offer_refill(finding) if finding.code == NO_REBUILD else finding for finding in findings)
    return tuple(findings)


def _offer_refill(obstacle: Finding) -> Finding:
    """Make an obstacle to drkit's rebuild acceptable. It does not matter if the user's own tools rebuild."""
    separator = "; " if "#" in obstacle.hint else "  # "
    choice = f"or, if your own tools build the servers: drkit status accept risk/{OWN_TOOLS}"

    return obstacle.replace(code=OWN_TOOLS, hint=f"{obstacle.hint}{separator}{choice}")


def with_way_back(facts: StatusFacts) -> StatusFacts:
    """Return the facts in which the refill takes the place of the rebuild, if the user has chosen it."""
    if OWN_TOOLS not in facts.accepted_risks:
        return facts

    choice = {
        "severity": Severity.WARNING,
        "message": "your own tools build the new cluster and move its traffic, which drkit cannot test",
        "hint": "drkit restore --kubeconfig FILE  # brings the data back into that cluster",
    }
    targets = [finding.replace(**choice) if finding.code == OWN_TOOLS else finding for finding in facts.targets]
    return replace(facts, targets=tuple(targets))


def check_targets(planner_findings: Iterable[Finding]) -> Iterator[Finding]:
    """Yield a risk if a restore would be refused or no target can rebuild the cluster, and notes for other remarks."""
    for finding in planner_findings:
        if finding.severity is Severity.OK:
            continue

        if finding.code == OWN_TOOLS:
            yield finding.replace(severity=Severity.ERROR)
        elif finding.is_failure or finding.code == NO_REBUILD:
            yield risk(finding.subject, finding.message, finding.hint)
        else:
            yield note(finding.subject, finding.message, finding.hint)
