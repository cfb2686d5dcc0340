"""Read-only collection of status facts from the vaults and from local records."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from drkit import state
from drkit.clock import from_text, to_text
from drkit.cluster import fields
from drkit.drill import history
from drkit.drill.report import files
from drkit.errors import DrkitError, NoRepository, VaultLocked, VerificationFailed
from drkit.observe.standing import limits
from drkit.observe.standing.known import Known, PointSeen, RestoreSeen, VaultSeen
from drkit.points import catalogue as catalogues
from drkit.points import names, shrinkage, vanished
from drkit.points.status import stand
from drkit.providers.hcloud import storage_box
from drkit.verify import coverage
from drkit.verify import remembered as verified

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from datetime import datetime
    from pathlib import Path

    from drkit.config.model import Config
    from drkit.drill.verdict import Verdict
    from drkit.observe.standing.known import EscrowSeen, JobSeen
    from drkit.points.catalogue import Asked, Catalogue
    from drkit.points.descriptor import Descriptor
    from drkit.points.pins import Pins
    from drkit.points.signing import Verifier
    from drkit.points.vanished import Looked
    from drkit.vault.port import Vault

_LARGEST_BYTES = 16 * 1024 * 1024
_NOT_MADE = "there is no repository yet"


def gather(
    config: Config,
    vaults: Mapping[str, Vault],
    verifier: Verifier,
    remembered: Mapping[str, Pins],
    asked: Asked,
    now: datetime,
    jobs: Sequence[JobSeen] = (),
    escrow: EscrowSeen | None = None,
) -> Known:
    """Return the current status facts. An unreachable vault is recorded as a fact instead of raising.

    Args:
        recorded: the archives that this machine had recorded before the vaults were listed.
        responses: the listings and errors of the vaults.
    """
    cluster = names.slug(config.cluster.name)
    catalog = vanished.judged(catalogues.assemble(cluster, asked.listings, verifier), config.retention, remembered)
    missing = vanished.look(cluster, asked.listings, remembered, config.retention, verifier)
    catalog = replace(catalog, problems=(*asked.unreachable, *_missed(missing), *catalog.problems))
    catalog, newest = _newest(catalog, vaults, verifier)
    return Known(
        now=now,
        status=stand(config, catalog, now, newest),
        vaults=tuple(_with_storage_box(_vault(name, config, asked, catalog, now), config) for name in vaults),
        points=tuple(
            PointSeen(
                point.id,
                to_text(point.created),
                point.complete or point.thinned_out,
                *((point.verified.level, point.verified.at) if point.verified else ()),
            )
            for point in catalog.points
        ),
        drills=drills(config.cluster.name),
        restores=restores(state.state_dir() / "reports"),
        jobs=tuple(jobs),
        shrinkage=tuple(shrinkage.unaccepted(catalog.points)),
        escrow=escrow,
        proof_every=limits.every(config.schedule.verify_deep.cron) if config.schedule.verify_deep else None,
        wrong={key: f"{failure.text} (found {failure.at})" for key, failure in verified.read(config.cluster.name).items()},
    )


def _missed(looked: Mapping[str, Looked]) -> Iterator[DrkitError]:
    """Yield one error per vault, without archive names so that the alert is stable. ``drkit verify`` lists them."""
    for vault, result in looked.items():
        if result.vanished:
            yield VerificationFailed(
                f"vault {vault}: sealed archives are missing or changed, and were not pruned by retention"
            )


def _newest(
    catalogue: Catalogue, vaults: Mapping[str, Vault], verifier: Verifier
) -> tuple[Catalogue, Descriptor | None]:
    point = catalogue.telling
    try:
        newest = None if point is None else catalogues.open_descriptor(point, vaults, verifier)
    except DrkitError as error:
        return replace(catalogue, problems=(*catalogue.problems, error)), None
    return catalogue, newest


def _vault(name: str, config: Config, asked: Asked, catalogue: Catalogue, now: datetime) -> VaultSeen:
    configured = config.vaults.get(name)
    schedule = configured.schedule or "" if configured else ""
    failed = asked.failed.get(name)
    missing = isinstance(failed, NoRepository)
    reads = coverage.last_reads(catalogue.points, name, coverage.load_log(config.cluster.name), now)
    return VaultSeen(
        name,
        failed is None or missing,
        _NOT_MADE if missing else failed.message if failed else "",
        schedule,
        limits.every(schedule) if schedule else None,
        sum(name in point.vaults for point in catalogue.points),
        len(catalogue.unsealed.get(name, ())),
        isinstance(failed, VaultLocked),
        name in config.shares.values(),
        coverage.measure(reads, now, configured.read_every) if configured and failed is None else None,
    )


def _with_storage_box(vault: VaultSeen, config: Config) -> VaultSeen:
    if vault.name not in storage_box.vault_names(config):
        return vault
    try:
        result = storage_box.of_vault(config, vault.name)
    except DrkitError as error:
        return replace(vault, storage_box_error=error.message)
    return replace(vault, storage_box=result[1] if result else None)


def drills(cluster: str) -> tuple[Verdict, ...]:
    """Return the newest verdict of each scenario, sorted by name. Unreadable files are skipped."""
    verdicts = []
    for scenario, past in sorted(history.newest(cluster).items()):
        try:
            verdicts.append(files.read(history.directory() / f"{past.run}{history.VERDICT}"))
        except (OSError, ValueError):
            continue
        if verdicts[-1].scenario != scenario:
            verdicts.pop()
    return tuple(verdicts)


def restores(reports: Path) -> tuple[RestoreSeen, ...]:
    """Return the newest restore to each target from the report directory, newest first."""
    newest: list[RestoreSeen | None] = []
    for directory in sorted(reports.glob("*/")):
        parsed = (_restore(path) for path in sorted(directory.glob("*.json"), reverse=True))
        newest.append(next((restore for restore in parsed if restore is not None), None))
    return tuple(sorted((restore for restore in newest if restore), key=lambda restore: restore.started, reverse=True))


def _restore(path: Path) -> RestoreSeen | None:
    try:
        if path.stat().st_size > _LARGEST_BYTES:
            return None
        document: Any = json.loads(path.read_text(encoding="utf-8"))
        started = fields.text(document, "started")
        from_text(started)
        seconds = float(document["rto_seconds"])
        ages = [float(backup["age"]) for backup in document["draws_on"]]
    except (OSError, ValueError, KeyError, TypeError, RecursionError):
        return None
    return RestoreSeen(
        fields.text(document, "target"),
        fields.text(document, "restore"),
        started,
        fields.text(document, "mode"),
        seconds,
        max(ages, default=None),
        document.get("proofs_equal") is True,
    )
