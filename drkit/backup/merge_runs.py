"""Merging of the parallel backup runs of an Indexed Job, each with its own vault, into one recovery point.

A ``BackupRun`` with ``part_of`` stores a signed partial descriptor next to its archives. The last run merges these
parts, stores the full descriptor in every vault and deletes the parts. Until then there is no recovery point, and
archives that are never sealed are removed like those of a crashed run.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Final
from urllib.parse import quote

from drkit import __version__
from drkit.backup import sealing
from drkit.backup.backup_run import BackupOutcome
from drkit.backup.sealing import review_point
from drkit.cluster.kube.api import KubeApi, Object
from drkit.common import process
from drkit.common.clock import format_timestamp, parse_timestamp
from drkit.common.config.model import Config
from drkit.common.config.sections import DATABASES, source_matches
from drkit.common.errors import BackupFailed, ConfigurationError, DrkitError, VerificationFailed
from drkit.common.progress import Reporter
from drkit.vault.local_state import acquire_vault_lock
from drkit.vault.points import archive_names, catalog, signing
from drkit.vault.points.descriptor import FAILED, Descriptor, SourceEntry, decode_descriptor
from drkit.vault.points.missing_archives import record_sealed_point, records_for_descriptor
from drkit.vault.points.signing import Verifier
from drkit.vault.vault import Archive, Vault

JOB_NAMESPACE_VARIABLE, JOB_NAME_VARIABLE = "DRKIT_JOB_NAMESPACE", "DRKIT_JOB_NAME"
"""The environment variables that identify the Job."""
_POLL_SECONDS: Final = 3.0


@dataclass
class _Parts:
    """The partial descriptors and errors, by vault."""

    by_vault: dict[str, Descriptor] = field(default_factory=dict)
    sealed: dict[str, Archive] = field(default_factory=dict)
    """The descriptor archives that an earlier attempt has already stored."""
    merged: Descriptor | None = None
    """The earlier attempt's descriptor. The other vaults get the same one, even if parts have changed."""
    failed: dict[str, DrkitError] = field(default_factory=dict)


def seal_merged_point(
    config: Config, vaults: Mapping[str, Vault], point: str, expected: Iterable[str], reporter: Reporter
) -> BackupOutcome:
    """Merge and seal the parts of a recovery point. Safe to repeat.

    ``expected`` holds source names or name prefixes. Any that no run stored is recorded as a failed source.

    Raises:
        BackupFailed: no run stored anything; nothing was sealed.
        DrkitError: no vault could be read.
    """
    cluster = archive_names.slug(config.cluster.name)
    with ExitStack() as stack:
        for vault in vaults.values():
            stack.enter_context(
                acquire_vault_lock(vault, "drkit backup", config.vaults[vault.name].lock_wait, reporter)
            )
        parts = _read_parts(cluster, vaults, point, signing.load_verifier(config))
        if len(parts.failed) == len(vaults):
            raise next(iter(parts.failed.values()))
        merged = parts.merged or replace(
            _merge_parts(config.cluster.name, point, parts, expected),
            earlier=records_for_descriptor((vaults[name] for name in sorted(parts.by_vault)), cluster),
        )
        for entry in merged.sources:
            if not entry.ok:
                reporter.warn(f"{entry.name}: {entry.error}")
        if not any(entry.stored for entry in merged.sources):
            raise BackupFailed("no run stored anything; nothing was sealed", "check the logs of the Job's other pods")
        reviewed = review_point(
            config, merged, (vaults[name] for name in sorted({*parts.by_vault, *parts.sealed})), reporter
        )
        merged = parts.merged or reviewed.descriptor
        return BackupOutcome(merged, _seal_all(config, vaults, merged, parts, reporter), reviewed.notices)


def _read_parts(cluster: str, vaults: Mapping[str, Vault], point: str, verifier: Verifier) -> _Parts:
    parts = _Parts()
    part_name = str(archive_names.ArchiveName(cluster, point, archive_names.PART))
    for name, vault in vaults.items():
        try:
            present = {archive.name: archive.archive_id for archive in vault.archives()}
            if (descriptor_name := archive_names.descriptor_name(cluster, point)) in present:
                parts.merged = _decode_part(
                    catalog.read_descriptor_text(vault, descriptor_name), point, cluster, name, verifier
                )
                parts.sealed[name] = Archive(descriptor_name, present[descriptor_name])
            if part_name in present:
                part = _decode_part(catalog.read_descriptor_text(vault, part_name), point, cluster, name, verifier)
                parts.by_vault[name] = replace(
                    part, sources=tuple(_fail_if_missing(source, present) for source in part.sources)
                )
        except DrkitError as error:
            parts.failed[name] = error
    return parts


def _decode_part(text: bytes, point: str, cluster: str, vault: str, verifier: Verifier) -> Descriptor:
    part = decode_descriptor(text, verifier, hashlib.sha256(text).hexdigest())
    if part.id != point or archive_names.slug(part.cluster) != cluster:
        raise VerificationFailed(
            f"vault {vault}: the partial descriptor belongs to {part.id} of cluster {part.cluster}"
        )
    return part


def _fail_if_missing(entry: SourceEntry, present: Mapping[str, str]) -> SourceEntry:
    if entry.stored and present.get(entry.archive) != entry.archive_id:
        return replace(entry, status=FAILED, error="its archive disappeared after it was stored")
    return entry


def _merge_parts(cluster: str, point: str, parts: _Parts, expected: Iterable[str]) -> Descriptor:
    """Return the merged descriptor. The same parts always give the same bytes."""
    ordered = [parts.by_vault[name] for name in sorted(parts.by_vault)]
    entries = [entry for part in ordered for entry in part.sources]
    created = archive_names.point_time(point)
    assert created is not None  # noqa: S101 - a point id contains its time
    reason = "; ".join(f"vault {name}: {error.message}" for name, error in sorted(parts.failed.items()))
    for name in sorted(set(expected)):
        if not any(source_matches(entry.name, name) for entry in entries):
            entries.append(_failed_entry(name, reason, created))
    return Descriptor(
        id=point,
        cluster=cluster,
        created=format_timestamp(created),
        finished=max((part.finished for part in ordered), default=format_timestamp(created)),
        sources=tuple(sorted(entries, key=lambda entry: entry.name)),
        versions={"drkit": __version__},
        warnings=tuple(warning for part in ordered for warning in part.warnings),
    )


def _failed_entry(name: str, reason: str, created: datetime) -> SourceEntry:
    return SourceEntry(
        name=name,
        kind="database",
        vault=DATABASES,
        status=FAILED,
        ended=format_timestamp(created),
        error=f"no run stored it{': ' if reason else ''}{reason}",
    )


def _seal_all(
    config: Config, vaults: Mapping[str, Vault], merged: Descriptor, parts: _Parts, reporter: Reporter
) -> dict[str, DrkitError]:
    """Seal each vault that has data, delete the parts if all succeed, and return errors by vault."""
    cluster, created = archive_names.slug(merged.cluster), archive_names.point_time(merged.id)
    assert created is not None  # noqa: S101 - a point id contains its time
    verifier = signing.load_verifier(config)
    seal = sealing.sign_descriptor(cluster, merged, created, signing.load_or_create_signer(config, may_create=False))

    def seal_vault(name: str) -> None:
        # Always record the archives: an earlier attempt may have been interrupted after storing the descriptor.
        archive = parts.sealed.get(name) or sealing.store_seal(vaults[name], seal)
        sealed = sealing.sealed_listing(name, merged, seal, archive)
        record_sealed_point(vaults[name], cluster, sealed, config.vaults[name].keep, verifier)

    unsealed = sealing.seal_vaults({entry.vault for entry in merged.sources if entry.stored}, seal_vault, reporter)
    if not unsealed:
        for name in parts.by_vault:
            vaults[name].delete([str(archive_names.ArchiveName(cluster, merged.id, archive_names.PART))])
    return unsealed


def get_job(api: KubeApi, environment: Mapping[str, str] = os.environ) -> Object:
    """Return the Job that this pod belongs to.

    Raises:
        ConfigurationError: drkit is not running in a Job.
        KubeRefused: the API server denied the request.
    """
    namespace, name = environment.get(JOB_NAMESPACE_VARIABLE, ""), environment.get(JOB_NAME_VARIABLE, "")
    if not namespace or not name:
        message = f"sealing: {JOB_NAMESPACE_VARIABLE} and {JOB_NAME_VARIABLE} do not name a Job"
        raise ConfigurationError(message, "run it only in the pods from `cronjobs render`")
    return api.get(f"/apis/batch/v1/namespaces/{quote(namespace, safe='')}/jobs/{quote(name, safe='')}")


def job_point_id(job: Object) -> str:
    """Return the id of the recovery point that the Job's pods create together."""
    metadata = job["metadata"]
    return archive_names.shared_point_id(parse_timestamp(metadata["creationTimestamp"]), str(metadata["uid"]))


def others_are_done(job: Object, own_index: int) -> bool:
    """Return whether all other pods have completed or failed permanently."""
    status = job.get("status") or {}
    completed = parse_indexes(str(status.get("completedIndexes") or ""))
    failed = parse_indexes(str(status.get("failedIndexes") or ""))
    return set(range(int(job["spec"]["completions"]))) - {own_index} <= completed | failed


def parse_indexes(text: str) -> set[int]:
    """Expand a list of ranges from a Job's status, such as ``0-2,5``.

    See https://kubernetes.io/docs/concepts/workloads/controllers/job/#backoff-limit-per-index
    """
    numbers: set[int] = set()
    for part in filter(None, text.split(",")):
        first, _, last = part.partition("-")
        numbers.update(range(int(first), int(last or first) + 1))
    return numbers


def wait_for_others(fetch_job: Callable[[], Object], pause: Callable[[float], None] = process.pause) -> Object:
    """Wait until all other pods have finished, and return the Job. The caller has the last index."""
    while not others_are_done(job := fetch_job(), int(job["spec"]["completions"]) - 1):
        pause(_POLL_SECONDS)
    return job
