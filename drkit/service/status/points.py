"""The recovery points in the status: whether they are intact, and whether data has shrunk between them."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from drkit.backup.shrinkage import shrinkage_findings
from drkit.backup.verify.recoverability import INCOMPLETE, UNSEALED
from drkit.common.errors import DrkitError, VerificationFailed
from drkit.common.findings import Finding, Severity
from drkit.service.status.facts import PointFacts, StatusFacts
from drkit.service.status.findings import risk
from drkit.vault.points import archive_names
from drkit.vault.points.catalog import Catalog, VaultListings, build_catalog, open_descriptor
from drkit.vault.points.descriptor import OK, Descriptor
from drkit.vault.points.missing_archives import RecordedArchives, explain_missing_archives, find_missing_archives
from drkit.vault.points.model import regular_points
from drkit.vault.site import Site

_KEY_DIGEST_LENGTH = 12


@dataclass(frozen=True, kw_only=True)
class CatalogViews:
    """One listing of the vaults, as each of its readers sees it."""

    listed: Catalog
    """What ``drkit backups copy`` takes."""
    restorable: Catalog
    """What a restore takes. It also knows which archives were pruned."""
    regular: Catalog
    """What the verdict counts: only regular backups, and not the points that an undo has saved."""
    descriptor: Descriptor | None
    """That of the newest regular point of the cluster, if it is readable."""


def read_catalog_views(site: Site, listings: VaultListings, recorded: Mapping[str, RecordedArchives]) -> CatalogViews:
    """Return the catalogs that the status needs.

    Args:
        recorded: the archives that this machine knew of before the vaults were listed.
    """
    listed = build_catalog(site.slug, listings.listings, site.verifier)
    restorable = explain_missing_archives(listed, site.config.retention, recorded)
    regular, descriptor = _read_regular_points(site, restorable, listings, recorded)

    return CatalogViews(listed=listed, restorable=restorable, regular=regular, descriptor=descriptor)


def _read_regular_points(
    site: Site, catalog: Catalog, listings: VaultListings, recorded: Mapping[str, RecordedArchives]
) -> tuple[Catalog, Descriptor | None]:
    """Add unreachable vaults, missing archives and an unreadable descriptor to the catalog's problems."""
    problems: list[DrkitError] = list(listings.unreachable)

    checks = find_missing_archives(site.slug, listings.listings, recorded, site.config.retention, site.verifier)
    for vault, check in checks.items():
        if check.missing:
            # Without the names of the archives, the alert stays the same from run to run. drkit verify lists them.
            message = f"vault {vault}: archives are missing or changed, and were not pruned by retention"
            problems.append(VerificationFailed(message))
    problems += catalog.problems

    catalog = replace(catalog, points=tuple(regular_points(catalog.points)))
    newest = catalog.newest_cluster_point
    descriptor = None
    if newest is not None:
        try:
            descriptor = open_descriptor(newest, site.vaults, site.verifier)
        except DrkitError as error:
            problems.append(error)

    return replace(catalog, problems=tuple(problems)), descriptor


def describe_points(catalog: Catalog, only_read: set[str]) -> tuple[PointFacts, ...]:
    """Return the facts of each point, newest first.

    Args:
        only_read: the sources that a deep verification does not restore. Each has its own finding, so it does not keep
            the rest of a point from counting as verified.
    """
    points = []
    for point in catalog.points:
        verification = point.verified_except(only_read)
        facts = PointFacts(point.id, point.created, complete=point.complete or point.partly_pruned)
        if verification:
            facts = replace(facts, level=verification.level, at=verification.at)
        points.append(facts)

    return tuple(points)


def check_points(facts: StatusFacts) -> Iterator[Finding]:
    """Yield a risk for each problem of the catalog, and for each shrinkage that the user has not accepted."""
    for problem in facts.status.problems:
        if _needs_own_finding(problem, facts):
            # The key leaves out the ids of points, so that a problem that recurs every night keeps its key.
            digest = hashlib.sha256(archive_names.strip_point_ids(problem).encode()).hexdigest()
            yield risk(f"problem/{digest[:_KEY_DIGEST_LENGTH]}", problem, "drkit verify")

    for finding in shrinkage_findings(facts.shrinkage):
        yield finding.replace(severity=Severity.ERROR)


def _needs_own_finding(problem: str, facts: StatusFacts) -> bool:
    code = facts.status.problem_codes.get(problem)
    if code == UNSEALED:  # the next backup removes these archives
        return False

    if code == INCOMPLETE:
        is_reported_by_source = any(source.result not in {"", OK} for source in facts.status.sources)
        return not is_reported_by_source

    is_reported_by_vault = any(problem == vault.error for vault in facts.vaults if not vault.reachable)
    return not is_reported_by_vault
