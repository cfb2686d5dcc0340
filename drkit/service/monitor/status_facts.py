"""The facts behind the status and the metrics, gathered read-only from the vaults and from local records."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from datetime import datetime
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from drkit.backup import read_log as verify_results
from drkit.backup import recoverability
from drkit.backup.escrow import export_bundle
from drkit.backup.escrow.bundle import CONFIG
from drkit.backup.escrow.collect_keys import collect_local_key_material
from drkit.backup.known_problems import known_problems
from drkit.backup.read_log import ReadCoverage
from drkit.backup.recoverability import Recoverability, assess_recoverability
from drkit.backup.shrinkage import unaccepted_losses
from drkit.cluster.kube import fields
from drkit.cluster.nodes.inventory import is_local_address
from drkit.common import state
from drkit.common.clock import format_timestamp, parse_timestamp
from drkit.common.config.model import Config
from drkit.common.config.sections import WAL, VaultConfig
from drkit.common.errors import ConfigurationError, DrkitError, NoRepository, VaultLocked, VerificationFailed
from drkit.drill import history
from drkit.drill.verdict import Verdict
from drkit.providers.hetzner import storage_box
from drkit.providers.hetzner.storage_box import StorageBox
from drkit.steps.continuous_archive import ContinuousStatus
from drkit.vault.points import archive_names
from drkit.vault.points.catalog import Catalog, VaultListings, build_catalog, open_descriptor
from drkit.vault.points.descriptor import Descriptor, Shrinkage, SourceEntry
from drkit.vault.points.missing_archives import (
    ArchiveCheck,
    RecordedArchives,
    explain_missing_archives,
    find_missing_archives,
)
from drkit.vault.points.signing import Verifier
from drkit.vault.vault import Vault

_MAX_REPORT_BYTES = 16 * 1024 * 1024
_NO_REPOSITORY = "there is no repository yet"


_NETWORK_FILE_SYSTEMS = frozenset({"nfs", "nfs4", "cifs", "smb3", "ceph", "fuse.glusterfs", "fuse.sshfs"})
_OWN_DISK = "this machine's own disk"


@dataclass(frozen=True)
class VaultFacts:
    """The state of a vault.

    Attributes:
        schedule: the cron expression from ``drkit.yaml``, if any.
        every: the longest interval between scheduled runs, in seconds.
        points: the number of recovery points with a descriptor in this vault.
        unsealed: the number of archives from runs that never sealed a point.
        busy: whether another process holds the vault's lock.
        has_pod_repositories: whether CronJob pods write to separate repositories instead of this one.
        coverage: which archives were read recently; None if the vault is unreachable.
        storage_box: the Storage Box that holds the vault, if a token gives access to it.
        storage_box_error: why the Storage Box could not be queried.
    """

    name: str
    _: KW_ONLY
    reachable: bool
    error: str = ""
    schedule: str = ""
    every: float | None = None
    points: int = 0
    unsealed: int = 0
    busy: bool = False
    has_pod_repositories: bool = False
    coverage: ReadCoverage | None = None
    storage_box: StorageBox | None = None
    storage_box_error: str = ""


@dataclass(frozen=True)
class PointFacts:
    """The state of a recovery point. Times are RFC 3339 in UTC.

    Attributes:
        complete: whether all sources are present, apart from pruned ones.
        level: ``checksums`` or ``restored``; empty unless the entire point was verified.
        at: time of that verification.
    """

    id: str
    created: str
    _: KW_ONLY
    complete: bool
    level: str = ""
    at: str = ""


@dataclass(frozen=True)
class RestoreFacts:
    """The newest restore to a target.

    Attributes:
        seconds: the measured RTO, including verification.
        rpo_seconds: the measured RPO: the age in seconds of the oldest backup used, at the start of the restore.
        finished: whether the restore finished with all fingerprints matching.
    """

    target: str
    restore: str
    started: str
    mode: str
    seconds: float
    rpo_seconds: float | None
    _: KW_ONLY
    finished: bool
    unrestored: int = 0
    """The number of items that a restore which ran to its end could not restore."""
    unverified: int = 0
    """The number of sources that it restored, but could not verify."""

    @property
    def outcome(self) -> str:
        if self.unrestored:
            return "PARTIAL"
        if self.unverified:
            return "not verified"
        return "verified" if self.finished else "NOT FINISHED"


@dataclass(frozen=True)
class JobFacts:
    """The state of a scheduled job. Times are RFC 3339 in UTC, or None if there was no such run.

    Attributes:
        name: such as ``backup/databases``.
        failing: whether the last conclusive run failed.
        began: start of the last run.
        ended: end of the last run.
        succeeded: end of the last successful run.
        due: time of the next run.
        every: the longest interval between runs, in seconds.
    """

    name: str
    kind: str
    _: KW_ONLY
    failing: bool
    exit_code: int | None = None
    began: str | None = None
    ended: str | None = None
    succeeded: str | None = None
    due: str | None = None
    every: float | None = None
    summary: str = ""


@dataclass(frozen=True)
class EscrowFacts:
    """The state of the last escrow bundle."""

    exported_at: str | None
    """RFC 3339 in UTC; None without a bundle."""
    outdated_keys: tuple[str, ...] = ()
    """The keys that have changed since the export."""
    missing: tuple[str, ...] = ()
    """The secrets that the export could not include."""
    local_file: str = ""
    """The bundle's path, while it is still on the same disk as the keys."""
    error: str = ""
    """Why the bundle could not be compared with the keys."""
    _: KW_ONLY
    has_recipients: bool = True
    """Whether the configuration names a public key to encrypt a bundle to."""
    has_old_config: bool = False
    """Whether the configuration has changed since the export."""


@dataclass(frozen=True, kw_only=True)
class SchedulerFacts:
    """Whether the scheduler runs on this machine, or the jobs are configured to run elsewhere."""

    running: bool
    external: bool
    unscheduled_vaults: tuple[str, ...] = ()


@dataclass(frozen=True)
class StatusFacts:
    """All facts about a cluster's backups, restores, drills and jobs at one moment.

    Attributes:
        points: newest first.
        drills: the newest verdict of each scenario.
        restores: the newest restore to each target, newest first.
        jobs: empty if no scheduler has run on this machine.
        escrow: None if the bundle was not checked.
        deep_verify_interval: the longest configured interval between deep verifications, in seconds.
        verification_failures: messages of unresolved verification failures on this machine, by key.
        shrinkage: each unaccepted loss, with the id of the point that reports it.
        scheduler: None if the scheduler was not checked.
        onsite_vaults: the location of each vault that would be lost together with its sources.
        unused_vaults: the vaults that no source is configured for.
    """

    now: datetime
    status: Recoverability
    vaults: tuple[VaultFacts, ...]
    points: tuple[PointFacts, ...] = ()
    drills: tuple[Verdict, ...] = ()
    restores: tuple[RestoreFacts, ...] = ()
    jobs: tuple[JobFacts, ...] = ()
    escrow: EscrowFacts | None = None
    deep_verify_interval: float | None = None
    verification_failures: Mapping[str, str] = field(default_factory=dict)
    shrinkage: tuple[tuple[str, Shrinkage], ...] = ()
    scheduler: SchedulerFacts | None = None
    onsite_vaults: Mapping[str, str] = field(default_factory=dict)
    unused_vaults: frozenset[str] = frozenset()
    continuous: tuple[ContinuousStatus, ...] = ()


def gather_facts(
    config: Config,
    vaults: Mapping[str, Vault],
    verifier: Verifier,
    recorded: Mapping[str, RecordedArchives],
    responses: VaultListings,
    now: datetime,
    jobs: Sequence[JobFacts] = (),
    escrow: EscrowFacts | None = None,
) -> StatusFacts:
    """Return the current status facts. An unreachable vault is recorded as a fact instead of raising.

    Args:
        recorded: the archives that this machine had recorded before the vaults were listed.
        responses: the listings and errors of the vaults.
    """
    cluster = archive_names.slug(config.cluster.name)
    catalog = explain_missing_archives(build_catalog(cluster, responses.listings, verifier), config.retention, recorded)
    missing = find_missing_archives(cluster, responses.listings, recorded, config.retention, verifier)
    catalog = replace(catalog, problems=(*responses.unreachable, *_missing_archive_errors(missing), *catalog.problems))
    catalog, newest = _read_newest_descriptor(catalog, vaults, verifier)
    status = assess_recoverability(config, catalog, now, newest)
    return StatusFacts(
        now=now,
        status=status,
        onsite_vaults=find_onsite_vaults(config, _newest_copies(catalog, status)),
        unused_vaults=config.unused_vaults,
        vaults=tuple(_with_storage_box(_vault_facts(name, config, responses, catalog, now), config) for name in vaults),
        points=tuple(
            PointFacts(
                point.id,
                format_timestamp(point.created),
                complete=point.complete or point.partly_pruned,
                level=point.verified.level if point.verified else "",
                at=format_timestamp(point.verified.at) if point.verified else "",
            )
            for point in catalog.points
        ),
        drills=tuple(history.newest_verdicts(config.cluster.name).values()),
        restores=read_latest_restores(state.state_dir() / "reports", config.cluster.name),
        jobs=tuple(jobs),
        shrinkage=tuple(unaccepted_losses(catalog.points)),
        escrow=escrow,
        deep_verify_interval=recoverability.longest_interval(config.schedule.verify_deep.cron)
        if config.schedule.verify_deep
        else None,
        verification_failures={
            key: failure.message for key, failure in known_problems(config.cluster.name).read().items()
        },
    )


def _newest_copies(catalog: Catalog, status: Recoverability) -> list[SourceEntry]:
    newest = {(source.point, source.source) for source in status.sources if not source.removed}
    return [copy for point in catalog.points for copy in point.summary.sources if (point.id, copy.name) in newest]


def _missing_archive_errors(results: Mapping[str, ArchiveCheck]) -> Iterator[DrkitError]:
    """Yield one error per vault, without archive names so that the alert is stable. ``drkit verify`` lists them."""
    for vault, result in results.items():
        if result.missing:
            yield VerificationFailed(
                f"vault {vault}: sealed archives are missing or changed, and were not pruned by retention"
            )


def _read_newest_descriptor(
    catalog: Catalog, vaults: Mapping[str, Vault], verifier: Verifier
) -> tuple[Catalog, Descriptor | None]:
    point = catalog.newest_cluster_point
    try:
        newest = None if point is None else open_descriptor(point, vaults, verifier)
    except DrkitError as error:
        return replace(catalog, problems=(*catalog.problems, error)), None
    return catalog, newest


def _vault_facts(name: str, config: Config, responses: VaultListings, catalog: Catalog, now: datetime) -> VaultFacts:
    configured = config.vaults.get(name)
    schedule = configured.schedule or "" if configured else ""
    failed = responses.failed.get(name)
    missing = isinstance(failed, NoRepository)
    reads = verify_results.last_reads(catalog.points, name, verify_results.load_read_log(config.cluster.name), now)
    return VaultFacts(
        name=name,
        reachable=failed is None or missing,
        error=_NO_REPOSITORY if missing else failed.message if failed else "",
        schedule=schedule,
        every=recoverability.longest_interval(schedule) if schedule else None,
        points=sum(name in point.vaults for point in catalog.points),
        unsealed=len(catalog.unsealed.get(name, ())),
        busy=isinstance(failed, VaultLocked),
        has_pod_repositories=any(parent == name and share != WAL for share, parent in config.derived_vaults.items()),
        coverage=verify_results.measure_coverage(reads, now, configured.read_every)
        if configured and failed is None
        else None,
    )


def _with_storage_box(vault: VaultFacts, config: Config) -> VaultFacts:
    if vault.name not in storage_box.vault_names(config):
        return vault
    try:
        result = storage_box.storage_box_for_vault(config, vault.name)
    except DrkitError as error:
        return replace(vault, storage_box_error=error.message)
    return replace(vault, storage_box=result[1] if result else None)


def read_latest_restores(reports: Path, cluster: str) -> tuple[RestoreFacts, ...]:
    """Return a cluster's newest restore to each target from the report directory, newest first."""
    newest: list[RestoreFacts | None] = []
    for directory in sorted(reports.glob("*/")):
        parsed = (_read_restore_report(path, cluster) for path in sorted(directory.glob("*.json"), reverse=True))
        newest.append(next((restore for restore in parsed if restore is not None), None))
    return tuple(sorted((restore for restore in newest if restore), key=lambda restore: restore.started, reverse=True))


def _read_restore_report(path: Path, cluster: str) -> RestoreFacts | None:
    try:
        if path.stat().st_size > _MAX_REPORT_BYTES:
            return None
        document: Any = json.loads(path.read_text(encoding="utf-8"))
        if fields.text(document, "cluster") not in {cluster, ""}:
            return None
        started = fields.text(document, "started")
        parse_timestamp(started)
        seconds = float(document["rto_seconds"])
        ages = [float(backup["age"]) for backup in document["sources"]]
    except (OSError, ValueError, KeyError, TypeError, RecursionError):
        return None
    return RestoreFacts(
        fields.text(document, "target"),
        fields.text(document, "restore"),
        started,
        fields.text(document, "mode"),
        seconds,
        max(ages, default=None),
        finished=document.get("verified") is True,
        unrestored=len(fields.items(document, "partial")) if _ran_to_end(document) else 0,
        unverified=len(document.get("unverified") or ()) if _ran_to_end(document) else 0,
    )


def _ran_to_end(report: object) -> bool:
    return any(fields.text(attempt, "status") == "finished" for attempt in fields.items(report, "attempts"))


def read_escrow_facts(config: Config, config_text: str) -> EscrowFacts | None:
    """Return the state of the last escrow bundle from the local record, without contacting a vault.

    ``drkit check`` also compares the Borg keys.

    Returns:
        None inside a pod, which exports no bundle.
    """
    if config.cluster.kubeconfig == "in-cluster":
        return None
    last = export_bundle.last_export(config.cluster.name).read()
    if last is None:
        return EscrowFacts(None, has_recipients=bool(config.escrow.recipients))
    try:
        newer = export_bundle.outdated_items(last, collect_local_key_material(config, config_text))
    except ConfigurationError as error:
        return EscrowFacts(format_timestamp(last.created), error=error.message)
    local_file = last.file if is_on_same_disk_as_keys(config, Path(last.file)) else ""
    keys = tuple(name for name in newer if name != CONFIG)
    return EscrowFacts(format_timestamp(last.created), keys, last.missing, local_file, has_old_config=CONFIG in newer)


def find_onsite_vaults(config: Config, copies: Iterable[SourceEntry]) -> dict[str, str]:
    """Return the location of each vault that stores a source without an off-site copy."""
    vaults_by_source = defaultdict(set)
    for copy in copies:
        vaults_by_source[copy.name].add(copy.vault)
    used = {name for names in vaults_by_source.values() for name in names} & config.vaults.keys()
    locations = {name: _onsite_location(config, config.vaults[name]) for name in used}
    onsite = (names for names in vaults_by_source.values() if all(map(locations.get, names)))
    return {name: locations[name] for names in onsite for name in sorted(names)}


def _onsite_location(config: Config, vault: VaultConfig) -> str:
    if vault.offsite:
        return ""
    if not vault.is_remote:
        mounts = Path("/proc/self/mounts").read_text(encoding="utf-8", errors="replace")
        return "" if is_on_network(Path(vault.url).resolve(), mounts) else _OWN_DISK
    url = urlsplit(vault.url)
    if is_local_address(url.hostname or ""):  # another local port is usually a tunnel
        return _OWN_DISK if url.port in {None, 22} else ""
    servers = (server for server in config.cluster.servers if url.hostname in {server.name, server.address})
    return next((f"the cluster's server {server.name}" for server in servers), "")


def is_on_network(path: Path, mounts: str) -> bool:
    """Return whether the mount table, in the format of fstab(5), puts ``path`` on a network file system."""
    kinds = {}
    for line in mounts.splitlines():
        _, directory, kind, *_ = line.split(" ")
        kinds[Path(re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), directory))] = kind
    return next((kinds[parent] for parent in (path, *path.parents) if parent in kinds), "") in _NETWORK_FILE_SYSTEMS


def is_on_same_disk_as_keys(config: Config, file: Path) -> bool:
    """Return whether ``file`` exists on the file system of the system, of drkit's state or of a passphrase."""
    places = [Path("/"), state.state_dir(), *(vault.passphrase.file for vault in config.vaults.values())]
    return _device(file) in {_device(place) for place in places if place} - {None}


def _device(path: Path) -> int | None:
    try:
        return path.stat().st_dev
    except OSError:
        return None
