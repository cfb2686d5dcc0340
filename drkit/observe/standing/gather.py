"""Asks all that is known: the vaults, and what this machine keeps of restores and drills. Changes nothing."""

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
    """All that is known now. What does not answer is told as a value: this does not fail because a vault does.

    Args:
        config: what is configured.
        vaults: the newest point's descriptor is read from them.
        verifier: pins the public keys.
        remembered: what this machine knew of the vaults before they were asked.
        asked: what they hold; see ``catalogue.ask``.
        now: the time.
        jobs: where the schedule's jobs stand.
        escrow: what is known of the escrow bundle.
    """
    cluster = names.slug(config.cluster.name)
    catalogue = vanished.judged(catalogues.assemble(cluster, asked.listings, verifier), config.retention, remembered)
    missed = vanished.look(cluster, asked.listings, remembered, config.retention, verifier)
    catalogue = replace(catalogue, problems=(*asked.unreachable, *_missed(missed), *catalogue.problems))
    catalogue, newest = _newest(catalogue, vaults, verifier)
    return Known(
        now=now,
        status=stand(config, catalogue, now, newest),
        vaults=tuple(_with_storage_box(_vault(name, config, asked, catalogue, now), config) for name in vaults),
        points=tuple(
            PointSeen(
                point.id,
                to_text(point.created),
                point.complete or point.thinned_out,
                *((point.verified.level, point.verified.at) if point.verified else ()),
            )
            for point in catalogue.points
        ),
        drills=drills(config.cluster.name),
        restores=restores(state.state_dir() / "reports"),
        jobs=tuple(jobs),
        shrinkage=tuple(shrinkage.unaccepted(catalogue.points)),
        escrow=escrow,
        proof_every=limits.every(config.schedule.verify_deep.cron) if config.schedule.verify_deep else None,
        wrong={key: f"{each.text} (found {each.at})" for key, each in verified.read(config.cluster.name).items()},
    )


def _missed(looked: Mapping[str, Looked]) -> Iterator[DrkitError]:
    """One for each vault: which archives, ``drkit verify`` says, and the same trouble is told once."""
    for vault, found in looked.items():
        if found.vanished:
            yield VerificationFailed(
                f"vault {vault}: sealed archives are gone or changed, and retention removed none of them"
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
        found = storage_box.of_vault(config, vault.name)
    except DrkitError as error:
        return replace(vault, storage_box_error=error.message)
    return replace(vault, storage_box=found[1] if found else None)


def drills(cluster: str) -> tuple[Verdict, ...]:
    """The newest verdict on each scenario of a cluster, by name; what cannot be read is passed over."""
    found = []
    for scenario, past in sorted(history.newest(cluster).items()):
        try:
            found.append(files.read(history.directory() / f"{past.run}{history.VERDICT}"))
        except (OSError, ValueError):
            continue
        if found[-1].scenario != scenario:
            found.pop()
    return tuple(found)


def restores(reports: Path) -> tuple[RestoreSeen, ...]:
    """The newest restore to each target, newest first, from the reports in a directory; see ``restore/reports.py``."""
    newest: list[RestoreSeen | None] = []
    for directory in sorted(reports.glob("*/")):
        read = (_restore(path) for path in sorted(directory.glob("*.json"), reverse=True))
        newest.append(next((each for each in read if each is not None), None))
    return tuple(sorted((each for each in newest if each), key=lambda each: each.started, reverse=True))


def _restore(path: Path) -> RestoreSeen | None:
    try:
        if path.stat().st_size > _LARGEST_BYTES:
            return None
        document: Any = json.loads(path.read_text(encoding="utf-8"))
        started = fields.text(document, "started")
        from_text(started)
        seconds = float(document["rto_seconds"])
        ages = [float(each["age"]) for each in document["draws_on"]]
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
