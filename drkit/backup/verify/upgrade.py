"""``drkit verify --deep --postgres N``: load the backups into another major version, and name what does not survive.

The user runs this before upgrading PostgreSQL. Databases and roles (``globals``) are loaded into a temporary *scratch
server*. The result says nothing about the backups, so nothing is recorded, and ``drkit status`` does not change.
"""

from __future__ import annotations

from functools import partial

from pydantic import computed_field

from drkit.backup.verify.run import VerifyRequest, find_point, select_sources
from drkit.common.errors import NoSuchPoint, PreflightFailed, SourceFailed
from drkit.common.findings import Finding
from drkit.common.phases import Phase
from drkit.common.progress import Reporter
from drkit.common.values import Value
from drkit.sources.interfaces.finding_log import FindingLog
from drkit.sources.interfaces.source_kind import VerifyCall
from drkit.sources.interfaces.trial_restore import is_unrestored, try_restore
from drkit.sources.postgres.kind import Databases, Globals
from drkit.sources.postgres.major_upgrade import check_database, check_roles
from drkit.vault.points.catalog import open_descriptor
from drkit.vault.points.selection import SelectedSource
from drkit.vault.site import Site

_CHECKS_BY_KIND = {Databases.name: check_database, Globals.name: check_roles}


class UpgradeVerification(Value):
    """At least one finding for each source: an error for what would not survive, ``skipped`` if it was not tested."""

    postgres: int
    findings: list[Finding]

    @computed_field  # type: ignore[prop-decorator]
    @property
    def exit_code(self) -> int:
        if any(finding.is_failure for finding in self.findings):
            return SourceFailed.exit_code
        if any(is_unrestored(finding) for finding in self.findings):
            return PreflightFailed.exit_code
        return 0


def verify_upgrade(site: Site, request: VerifyRequest, major: int, reporter: Reporter) -> UpgradeVerification:
    """Load each selected PostgreSQL source into a scratch server of this major version.

    Raises:
        NoSuchPoint: there is no backup of PostgreSQL.
        DrkitError: an archive cannot be read.
    """
    catalog, vaults, _ = site.list_backups(request.from_vault)
    site = site.reading_from(vaults)
    point = find_point(catalog, request)

    chosen = select_sources(site, catalog, point, reporter).chosen
    of_postgres = [choice for choice in chosen if choice.source.kind in _CHECKS_BY_KIND]

    findings = FindingLog()
    with Phase(reporter, f"loading the backups into PostgreSQL {major}", len(of_postgres)) as phase:
        for choice in of_postgres:
            findings.add(choice.source.name, _try_source(site, choice, major, reporter, phase))

    if not findings.items:
        raise NoSuchPoint("--postgres: there is no backup of a PostgreSQL database", "create one: drkit backup")

    return UpgradeVerification(postgres=major, findings=findings.items)


def _try_source(site: Site, choice: SelectedSource, major: int, reporter: Reporter, phase: Phase) -> list[Finding]:
    # The chosen entry is from the point's summary. Only the one in the full descriptor has the details.
    descriptor = open_descriptor(choice.point, site.vaults, site.verifier)
    entry = next(entry for entry in descriptor.sources if entry.location == choice.source.location)
    check = _CHECKS_BY_KIND[entry.kind]

    with phase.step(f"loading {entry.name} into PostgreSQL {major}", f"load {entry.name}") as task:
        call = VerifyCall(
            entry=entry,
            descriptor=descriptor,
            vault=site.vaults[entry.vault],
            config=site.config,
            reporter=reporter,
            task=task,
        )
        # A fault of this machine, such as a missing program, is not raised. It becomes a "skipped" finding.
        return try_restore(partial(check, call, major), site.config.stall_seconds(entry.size))
