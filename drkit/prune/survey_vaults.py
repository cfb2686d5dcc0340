"""Account for every sealed archive: compare the vaults with their descriptors and with this machine's records."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from drkit.backup.prepare_vaults import last_sealed_time
from drkit.common.errors import NoRepository, PreflightFailed, VerificationFailed
from drkit.common.progress import Reporter
from drkit.common.text_format import first_lines
from drkit.vault.base import VaultListing
from drkit.vault.local_state import missing_repository_error
from drkit.vault.points import archive_names
from drkit.vault.points.accepted_losses import is_rollback_record
from drkit.vault.points.catalog import Catalog, build_catalog, list_vaults, open_descriptor
from drkit.vault.points.missing_archives import (
    ArchiveCheck,
    MissingArchive,
    RecordedArchives,
    describe_unreadable_records,
    find_missing_archives,
    merge_reported_archives,
    read_all_recorded_archives,
    recorded_archives,
)
from drkit.vault.site import Site

MISSING_ARCHIVES_HINT = (
    "archives may have been deleted outside drkit, and the next write with full access makes that final: do not "
    "change the repository. An append-only repository still has them, and you can recover them by rolling "
    "back: copy the repository, find in its file `transactions` the last transaction N before the damage, and move "
    "hints.*, index.*, integrity.* and every file in data/ with a number above N away: drkit runbook "
    "archives-missing. If you know why they are missing: drkit accept missing/POINT"
)
_MAX_SHOWN = 20


@dataclass(frozen=True)
class VaultSurvey:
    """The actual and the expected contents of all vaults, by name."""

    catalog: Catalog
    listings: Mapping[str, VaultListing]
    recorded: Mapping[str, RecordedArchives]
    checks: Mapping[str, ArchiveCheck]
    unreadable: Sequence[str]
    """The errors of damaged descriptors."""

    @property
    def missing(self) -> list[MissingArchive]:
        return [archive for check in self.checks.values() for archive in check.missing]

    def require_intact(self) -> None:
        if problems := [*map(str, self.missing), *self.unreadable]:
            raise damage_error("sealed archives are missing or changed; nothing was removed", problems)


def survey_vaults(site: Site, reporter: Reporter) -> VaultSurvey:
    """Read all vaults, and write to none.

    Raises:
        PreflightFailed: this machine's record of a vault cannot be read.
        DrkitError: a descriptor is untrusted, or a vault is unreachable. It may hold the only complete copy of a point.
    """
    if messages := describe_unreadable_records(site.vaults.values(), site.slug):
        raise PreflightFailed("\n".join(messages), "if `drkit points` lists all that you expect, delete the file")
    listings = _list_all_vaults(site)
    catalog = build_catalog(site.slug, listings, site.verifier)
    for problem in catalog.problems:
        raise type(problem)(problem.message, problem.hint or MISSING_ARCHIVES_HINT)
    with reporter.task("reading new descriptors"):
        recorded, unreadable = _read_records(site, catalog)
    checks = find_missing_archives(site.slug, listings, recorded, site.config.retention, site.verifier)
    return VaultSurvey(catalog, {listing.vault: listing for listing in listings}, recorded, checks, unreadable)


def damage_error(summary: str, problems: Sequence[str]) -> VerificationFailed:
    """Return the error for archives that were deleted or changed outside drkit."""
    return VerificationFailed("\n  ".join([summary, *first_lines(problems, _MAX_SHOWN)]), MISSING_ARCHIVES_HINT)


def _list_all_vaults(site: Site) -> list[VaultListing]:
    """List every vault. A vault that was never created counts as empty."""
    result = list_vaults(site.slug, site.vaults)
    for name, error in result.failed.items():
        vault = site.vaults[name]
        if not isinstance(error, NoRepository):
            raise error
        if last_sealed_time(vault, site.slug).read() or recorded_archives(vault, site.slug).read().archives:
            raise missing_repository_error(vault, error)
    return [_without_foreign_rollbacks(site, listing) for listing in result.listings]


def _without_foreign_rollbacks(site: Site, listing: VaultListing) -> VaultListing:
    """Ignore other machines' rollback records if a prune key is configured.

    A rollback record states that the user accepted a vault's return to an earlier state. With ``ssh.prune_key``,
    the machine that runs backups is not trusted to delete archives or to accept their loss.
    """
    if site.config.vaults[listing.vault].ssh.prune_key is None:
        return listing
    own = recorded_archives(site.vaults[listing.vault], site.slug).read().rollbacks
    comments = {
        name: comment
        for name, comment in listing.comments.items()
        if comment in own or not is_rollback_record(site.slug, name)
    }
    return replace(listing, comments=comments)


def _read_records(site: Site, catalog: Catalog) -> tuple[dict[str, RecordedArchives], list[str]]:
    """Return the local records extended by those in new descriptors, and any errors reading them."""
    local = read_all_recorded_archives(site.vaults, site.config.cluster.name)
    reported: defaultdict[str, list[Mapping[str, Sequence[str]]]] = defaultdict(list)
    problems = []
    for point in catalog.points:
        name = archive_names.descriptor_name(site.slug, point.id)
        for vault, archive_id in point.vaults.items():
            if local[vault].archives.get(name) == archive_id:
                continue
            try:
                descriptor = open_descriptor(replace(point, vaults={vault: archive_id}), site.vaults, site.verifier)
            except VerificationFailed as error:
                problems.append(f"vault {vault}, {error.message}")
            else:
                for other, archives in descriptor.earlier.items():
                    reported[other].append(archives)
    return {vault: merge_reported_archives(record, reported[vault]) for vault, record in local.items()}, problems
