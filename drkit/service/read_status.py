"""``drkit status``: gather the facts from the vaults and from local records, without changing anything."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from datetime import datetime
from functools import partial
from pathlib import Path

from drkit.backup.shrinkage import unaccepted_losses
from drkit.backup.source_history import read_backup_history
from drkit.common import state
from drkit.common.clock import SystemClock
from drkit.common.errors import ConfigurationError, DrkitError, NoRepository, VaultLocked, VerificationFailed
from drkit.common.findings import Finding
from drkit.common.progress import Reporter
from drkit.common.state_files import StateFile
from drkit.config.loader import read_config_text
from drkit.config.model import Config
from drkit.config.sections import DATABASES
from drkit.drill import history
from drkit.escrow import export_bundle
from drkit.escrow.bundle import CONFIG
from drkit.escrow.collect_keys import collect_local_key_material
from drkit.providers.hetzner import storage_box
from drkit.restore.assess_plan import assess_targets
from drkit.restore.open_backups import backups_of
from drkit.restore.previous_runs import find_unadopted
from drkit.restore.report import RestoreReport
from drkit.service.in_cluster.chart_release import ChartRelease
from drkit.service.in_cluster.published_escrow import read_published_escrow
from drkit.service.in_cluster.remote_history import read_remote_status
from drkit.service.monitor.cluster_status import ClusterStatus
from drkit.service.monitor.copy_status import check_one_account, read_copy_facts
from drkit.service.monitor.deliveries import assess_deliveries
from drkit.service.monitor.status_assessment import add_local_facts, assess_status
from drkit.service.monitor.status_facts import (
    DrillFacts,
    EscrowFacts,
    PointFacts,
    RestoreFacts,
    StatusFacts,
    VaultFacts,
)
from drkit.service.monitor.storage_location import find_onsite_vaults, is_on_same_disk_as_keys
from drkit.service.schedule import job_records
from drkit.sources.kinds import has_no_databases, read_continuous_status
from drkit.vault.base import Vault
from drkit.vault.points import archive_names
from drkit.vault.points.catalog import Catalog, VaultListings, build_catalog, list_vaults, open_descriptor
from drkit.vault.points.descriptor import Descriptor, SourceEntry
from drkit.vault.points.missing_archives import (
    ArchiveCheck,
    RecordedArchives,
    explain_missing_archives,
    find_missing_archives,
    missing_points,
    read_all_recorded_archives,
)
from drkit.vault.points.model import regular_points
from drkit.vault.points.signing import Verifier
from drkit.vault.site import ListedBackups, Site
from drkit.verify import read_log, recoverability
from drkit.verify.known_problems import failed_trials, known_problems
from drkit.verify.recoverability import Recoverability, assess_recoverability

_NO_REPOSITORY = "there is no repository yet"


def read_status(site: Site, reporter: Reporter) -> tuple[ClusterStatus, DrkitError | None]:
    """Return the cluster's status, and the error if no vault could be read.

    With the Helm chart, drkit in the cluster determines it. If that gives no answer, it is what this machine can see.
    """
    config = site.config
    if not config.is_remote_control:
        return _read_here(site, reporter, assess_deliveries(config, SystemClock().now()))
    try:
        status = read_remote_status(ChartRelease.of(config))
    except DrkitError as error:
        message = f"drkit is not working in the cluster: {error.message}"
        return _read_here(site, reporter, [Finding(subject="chart", message=message, hint=error.hint)])
    restores = read_latest_restores(state.state_dir() / "reports", config.cluster.name, partial(measures_rto, config))
    return add_local_facts(status, read_escrow_facts(config, site.file), restores), None


def _read_here(
    site: Site, reporter: Reporter, deliveries: Iterable[Finding]
) -> tuple[ClusterStatus, DrkitError | None]:
    config = site.config
    # Read the records first: a backup sealed after the vaults were listed would look missing.
    recorded = read_all_recorded_archives(site.vaults, config.cluster.name)
    listings = list_vaults(archive_names.slug(config.cluster.name), site.vaults)
    now = SystemClock().now()
    facts = replace(
        gather_facts(config, site.vaults, site.verifier, recorded, listings, now),
        jobs=() if config.is_remote_control else job_records.read_job_facts(config, site.file, now),
        scheduler=job_records.read_scheduler_facts(config),
        escrow=read_escrow_facts(config, site.file),
        copies=read_copy_facts(site, listings.listings),
        deliveries=tuple(deliveries),
        unadopted=summary.restore_id if (summary := find_unadopted(config)) else "",
        targets=tuple(_assess_targets(site, listings, recorded, reporter)),
        continuous=read_continuous_status(site, reporter),
    )
    error = listings.fatal_error
    copied = [copy.name for copy in facts.copies if copy.points]
    if error and copied:
        error.hint = f"{error.hint}\ncopy {copied[0]} has backups: drkit runbook account-lost".strip()
    return assess_status(facts), error


def _assess_targets(
    site: Site, listings: VaultListings, recorded: Mapping[str, RecordedArchives], reporter: Reporter
) -> list[Finding]:
    if listings.unreachable:  # such a vault has its own finding
        return []
    catalog = build_catalog(site.slug, listings.listings, site.verifier)
    catalog = explain_missing_archives(catalog, site.config.retention, recorded)
    missing = missing_points(site.config.cluster.name, catalog, recorded, site.verifier)
    return assess_targets(backups_of(site, ListedBackups(replace(catalog, missing=missing), site.vaults), reporter))


def gather_facts(
    config: Config,
    vaults: Mapping[str, Vault],
    verifier: Verifier,
    recorded: Mapping[str, RecordedArchives],
    responses: VaultListings,
    now: datetime,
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
    catalog = replace(catalog, points=tuple(regular_points(catalog.points)))
    catalog, newest = _read_newest_descriptor(catalog, vaults, verifier)
    status = assess_recoverability(config, catalog, now, newest)
    trials = failed_trials(config.cluster.name).read()
    skipped = frozenset(source.source for source in status.sources if config.verify.skips_restore(source.source))
    verifications = [point.verified_except({*trials, *skipped}) for point in catalog.points]
    reports = state.state_dir() / "reports"
    return StatusFacts(
        now=now,
        status=status,
        failed_trials=trials,
        history=read_backup_history(config.cluster.name, catalog.points, [item.source for item in status.sources], now),
        restore_skipped=skipped,
        onsite_vaults=find_onsite_vaults(config, _newest_copies(catalog, status)),
        one_account=tuple(check_one_account(config, _newest_copies(catalog, status))),
        unused_vaults=config.unused_vaults | ({DATABASES} if newest and has_no_databases(config, newest) else set()),
        vaults=tuple(_with_storage_box(_vault_facts(name, config, responses, catalog, now), config) for name in vaults),
        points=tuple(
            PointFacts(
                point.id,
                point.created,
                complete=point.complete or point.partly_pruned,
                level=verified.level if verified else "",
                at=verified.at if verified else None,
            )
            for point, verified in zip(catalog.points, verifications, strict=True)
        ),
        drills=tuple(map(DrillFacts.of, history.newest_verdicts(config.cluster.name).values())),
        restores=read_latest_restores(reports, config.cluster.name),
        full_restores=read_latest_restores(reports, config.cluster.name, partial(measures_rto, config)),
        shrinkage=tuple(unaccepted_losses(catalog.points)),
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
    reads = read_log.last_reads(catalog.points, name, read_log.load_read_log(config.cluster.name), now)
    return VaultFacts(
        name=name,
        reachable=failed is None or missing,
        error=_NO_REPOSITORY if missing else failed.message if failed else "",
        schedule=schedule,
        every=recoverability.longest_interval(schedule) if schedule else None,
        points=sum(name in point.vaults for point in catalog.points),
        unsealed=len(catalog.unsealed.get(name, ())),
        shrunk_sources=len({loss.source for _, loss in unaccepted_losses(catalog.points) if loss.vault == name}),
        busy=isinstance(failed, VaultLocked),
        coverage=read_log.measure_coverage(reads, now, configured.read_every)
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


def measures_rto(config: Config, report: RestoreReport) -> bool:
    """Return whether a restore has brought back everything: the cluster, or else all databases."""
    return report.verified and not report.request.only and (report.mode.is_rebuild or not config.cluster.is_configured)


def read_latest_restores(
    reports: Path, cluster: str, accept: Callable[[RestoreReport], bool] = lambda _: True
) -> tuple[RestoreFacts, ...]:
    """Return a cluster's newest restore to each target from the report directory, newest first."""
    newest: list[RestoreFacts | None] = []
    for directory in sorted(reports.glob("*/")):
        parsed = (
            _read_restore_report(path, cluster, accept) for path in sorted(directory.glob("*.json"), reverse=True)
        )
        newest.append(next((restore for restore in parsed if restore is not None), None))
    return tuple(sorted((restore for restore in newest if restore), key=lambda restore: restore.started, reverse=True))


def _read_restore_report(path: Path, cluster: str, accept: Callable[[RestoreReport], bool]) -> RestoreFacts | None:
    report = StateFile[RestoreReport | None](path, RestoreReport, default=None).read()
    if report is None or report.cluster != cluster or not accept(report):
        return None
    return RestoreFacts(
        report.target,
        report.restore,
        report.started,
        report.mode,
        report.rto_seconds,
        max((source.age for source in report.sources), default=None),
        finished=report.verified,
        report=str(report.report),
        unrestored=len(report.partial) if report.finished else 0,
        unverified=len(report.unverified) if report.finished else 0,
    )


def read_escrow_facts(config: Config, file: Path) -> EscrowFacts:
    """Return the state of the last escrow bundle from the local record, without contacting a vault.

    ``drkit check`` also compares the Borg keys.
    """
    if config.is_in_pod:
        return read_published_escrow(file)
    last = export_bundle.last_export(config.cluster.name).read()
    if last is None:
        return EscrowFacts(None)
    try:
        newer = export_bundle.outdated_items(last, collect_local_key_material(config, read_config_text(file)))
    except ConfigurationError as error:
        return EscrowFacts(last.created, error=error.message)
    local_file = last.file if is_on_same_disk_as_keys(config, Path(last.file)) else ""
    keys = tuple(name for name in newer if name != CONFIG)
    key = export_bundle.generated_key_path(config, file)
    return EscrowFacts(
        last.created,
        keys,
        last.missing,
        local_file,
        has_old_config=CONFIG in newer,
        was_opened=last.opened is not None,
        local_key=str(key) if key.exists() else "",
    )
