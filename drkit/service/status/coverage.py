"""The list of all data that drkit sees, and the risk that follows from each item that no backup covers.

The inventory of the last backup begins the list. The *gaps* of the sources complete it: what a backup has skipped, or
has got only in part. An item is backed up, or the user has left it out by name, or it is not covered. The user leaves
out a volume with a setting, and anything else by accepting its risk.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import TypeVar

from drkit.backup.recovery_key.risk_record import outside_risk
from drkit.backup.verify.recoverability import Recoverability
from drkit.common.errors import DrkitError
from drkit.common.findings import Finding
from drkit.service.status.accepted_risks import RISK
from drkit.service.status.facts import StatusFacts
from drkit.service.status.findings import risk
from drkit.service.status.model import ACCEPTABLE
from drkit.sources.interfaces.source import Details
from drkit.sources.kinds import namespace_of, plain_name
from drkit.vault.points.applications import RELEASED_VOLUME, Application, DataItem, Protection, uncovered_volumes
from drkit.vault.points.catalog import Catalog, open_descriptor
from drkit.vault.site import Site

_Item = TypeVar("_Item", bound=DataItem)


def read_gaps(site: Site, catalog: Catalog, backups: Recoverability) -> dict[str, dict[str, str]]:
    """Return the ``Details.gaps`` of the newest backup of each source that has any, by the source's name."""
    newest = {(source.point, source.source) for source in backups.sources if not source.removed}
    gaps: dict[str, dict[str, str]] = {}

    for point in catalog.points:
        names = {entry.name for entry in point.summary.sources if (point.id, entry.name) in newest}
        if not names:
            continue

        with suppress(DrkitError):  # an unreachable vault and a damaged descriptor have their own findings
            for entry in open_descriptor(point, site.vaults, site.verifier).sources:
                if entry.name in names and (found := Details.of(entry).gaps):
                    gaps.setdefault(entry.name, {}).update(found)

    return gaps


def list_all_data(facts: StatusFacts) -> tuple[Application, ...]:
    """Return the applications, with the gaps of their sources. What the user has accepted counts as left out."""
    gaps = list(_list_gaps(facts))

    def with_decision(item: _Item, name: str) -> _Item:
        if item.protection is Protection.NOT_COVERED and name in facts.accepted_risks:
            return item.replace(protection=Protection.SKIPPED, reason=f"accepted: {item.reason}")
        return item

    applications = []
    for application in facts.status.applications:
        own_gaps = [with_decision(gap.item, gap.name) for gap in gaps if namespace_of(gap.source) == application.name]
        data = [with_decision(item, outside_risk(application.name, item.name)) for item in application.data]
        uses = [with_decision(item, outside_risk(application.name, item.name)) for item in application.uses]
        applications.append(application.replace(data=(*data, *own_gaps), uses=tuple(uses)))

    return tuple(applications)


def check_coverage(facts: StatusFacts) -> Iterator[Finding]:
    """Yield a risk for each item that is not covered, and one if the list may be incomplete."""
    if error := facts.status.inventory_error:
        yield risk("inventory", f"the last backup may have missed data: {error}", "drkit setup check && drkit backup")

    yield from _check_volumes(facts)

    for application in facts.status.applications:
        for item in application.all_data:
            if item.protection is Protection.NOT_COVERED and not item.volume:
                message = f"{application.name} has data in no backup: {item.type} {item.name}: {item.reason}"
                yield _acceptable(
                    outside_risk(application.name, item.name), message, item.hint, "on a terminal, it offers a backup"
                )

    yield from _check_dumps(facts)

    for gap in _list_gaps(facts):
        yield _acceptable(gap.name, f"{plain_name(gap.source)}: {gap.text}", "drkit backup", "once that is fixed")


def _check_dumps(facts: StatusFacts) -> Iterator[Finding]:
    """Yield a risk for each server without a dump. Its files may be torn, or stale as with a Redis that cannot save."""
    for application in facts.status.applications:
        for item in application.data:
            if item.protection is Protection.NO_DUMP:
                server = f"{application.name}/{item.name}"
                message = f"{item.type} in {server} has no dump, so only its files are backed up: {item.reason}"
                advice = f"first: {'; '.join(item.hint.splitlines())}" if item.hint else "once that is fixed"
                yield _acceptable(f"no-dump/{server}", message, "drkit backup", advice)


def _check_volumes(facts: StatusFacts) -> Iterator[Finding]:
    for item in uncovered_volumes(facts.status.applications):
        claim = item.volume
        message = f"the volume {claim} is not backed up: {item.reason}"

        hint = f"drkit init --skip-volume {claim}  # if it needs no backup"
        has_backup = any(source.source == f"volumes/{claim}" and source.point for source in facts.status.sources)
        if item.type == RELEASED_VOLUME and has_backup:
            hint = f"drkit undo volumes/{claim}  # or, if it needs no backup: drkit init --skip-volume {claim}"
        yield risk(f"volume/{claim}", message, hint)


def _acceptable(name: str, message: str, command: str, comment: str) -> Finding:
    """Return a risk whose hint has the command that fixes it, if there is one, and the one that accepts it."""
    accept = shlex.join(["drkit", "status", "accept", f"{RISK}/{name}"])

    if command:
        return risk(name, message, f"{command}  # {comment}; or do without: {accept}", code=ACCEPTABLE)
    return risk(name, message, f"{accept}  # if it is protected otherwise", code=ACCEPTABLE)


@dataclass(frozen=True)
class _Gap:
    source: str
    key: str
    text: str

    @property
    def name(self) -> str:
        """The name of its risk."""
        return f"source/{self.source}/{self.key}"

    @property
    def item(self) -> DataItem:
        return DataItem(type="part of", name=self.source, protection=Protection.NOT_COVERED, reason=self.text)


def _list_gaps(facts: StatusFacts) -> Iterator[_Gap]:
    for source, gaps in facts.gaps.items():
        for key, text in gaps.items():
            yield _Gap(source, key, text)
