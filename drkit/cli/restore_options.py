"""Option parsing and confirmation prompts of ``drkit restore``."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path

from drkit.cli.common import reporter, require_cluster_name
from drkit.common.clock import SystemClock, format_timestamp, parse_timestamp
from drkit.common.config.loader import find_config, load_config
from drkit.common.config.model import Config
from drkit.common.config.time_formats import parse_duration
from drkit.common.errors import ConfigurationError, DrkitError, UsageError
from drkit.common.progress import Reporter
from drkit.restore.request import FROM_BACKUP, KEEP_EXISTING, LATEST, RestoreRequest
from drkit.steps.restore_journal import RestoreHistory
from drkit.steps.step_graph import RestorePlan
from drkit.vault.points.catalog import Catalog
from drkit.vault.points.missing_archives import missing_points, read_all_recorded_archives
from drkit.vault.points.point import Point
from drkit.vault.site import Site

_MIN_LIFETIME_SECONDS = 60.0


def reject_conflicts(
    request: RestoreRequest, *, to: str, into: Path | None, plan: bool, resume: bool, destroy: bool, reap: bool
) -> None:
    """Raise ``UsageError`` if the options contradict each other."""
    restores = request != RestoreRequest() or into or plan or resume
    changes_plan = request.has_plan_options or into
    for_cluster = request.has_cluster_options or request.accept_data_loss
    valid_volumes = request.volumes in {"", FROM_BACKUP, KEEP_EXISTING}
    one_volume = re.fullmatch(r"volumes/[^/ ]+/[^/ ]+", " ".join(request.only))
    conflicts = {
        "--reap can only be combined with --to": reap and (restores or destroy),
        "--to and --into cannot be combined": to and into,
        "--point and --at cannot be combined": request.point != LATEST and request.at,
        "--resume continues the interrupted plan; omit the options that would change it": resume and changes_plan,
        "--into only extracts archives; omit the cluster options": into and for_cluster,
        "--into and --plan cannot be combined": into and plan,
        "--destroy can only be combined with --to and --confirm": destroy and restores,
        f"--volumes {request.volumes}: expected backup or existing": not valid_volumes,
        "--rehearsal never uses the live cluster's volumes; omit --volumes": bool(request.expires and request.volumes),
        "--path needs exactly one volume: --only volumes/NAMESPACE/CLAIM": request.paths and not one_volume,
        "--old-is-dead and --switch-off cannot be combined": request.old_is_dead and request.switch_off,
        f"--mode {request.mode}: expected etcd or manifests": request.mode not in {"", "etcd", "manifests"},
    }
    for message, applies in conflicts.items():
        if applies:
            raise UsageError(message)


def missing_target_error(config_file: Path | None) -> UsageError:
    """Return the error for a restore with neither ``--to`` nor ``--into``."""
    hint = "add a target under clusters in drkit.yaml"
    with suppress(ConfigurationError):  # the usage error comes first
        if targets := list(load_config(find_config(config_file)).targets):
            hint = f"configured targets: {', '.join(targets)}; for example: drkit restore --to {targets[0]} --plan"
    return UsageError("expected either --to TARGET or --into DIR", hint)


def parse_restore_time(text: str) -> datetime | None:
    """Parse ``--at``. A time without a zone is UTC."""
    try:
        return parse_timestamp(text) if text else None
    except ValueError as error:
        raise UsageError(f"--at {text}: expected a time such as 2026-03-01T04:00:00Z") from error


def parse_expiry(text: str) -> str:
    """Return the time at which a ``--rehearsal`` that starts now expires; empty without the option."""
    if not text:
        return ""
    try:
        duration = parse_duration(text)
    except ValueError as error:
        raise UsageError(f"--rehearsal {text}: {error}") from error
    if duration < _MIN_LIFETIME_SECONDS:
        raise UsageError(f"--rehearsal {text}: expected at least one minute")
    return format_timestamp(SystemClock().now() + timedelta(seconds=duration))


def parse_namespace_renames(options: list[str]) -> tuple[tuple[str, str], ...]:
    """Parse ``--namespace OLD=NEW`` options into pairs of RFC 1123 labels."""
    label = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"
    system = {"kube-system", "kube-public", "kube-node-lease"}
    pairs = []
    for option in options:
        match = re.fullmatch(rf"({label})=({label})", option)
        if match is None or match[1] == match[2]:
            raise UsageError(f"--namespace {option}: expected OLD=NEW with two different namespace names")
        if system & {match[1], match[2]} or match[2] == "default":
            raise UsageError(
                f"--namespace {option}: cannot rename a system namespace, or rename into one",
                "use a namespace of your own, or inspect the objects: drkit restore --only manifests --into DIR",
            )
        pairs.append((match[1], match[2]))
    for names in zip(*pairs, strict=True):
        if len(set(names)) < len(names):
            raise UsageError("--namespace: each old and each new name may appear only once")
    return tuple(pairs)


def confirm_destroy(site: Site, target: str, restore: str, history: RestoreHistory, *, confirmation: str) -> None:
    """Refuse to destroy a restore in production, and require the cluster's name unless it is a rehearsal.

    Raises:
        TargetNotEmpty: the restore is in production.
        UsageError: the name is missing or wrong.
    """
    config = site.config
    with reporter() as progress:
        from drkit.providers import factory
        from drkit.restore import teardown

        provider = factory.create_provider(config, target, progress)
        teardown.require_unused(config, provider, restore, lambda: _read_points(site, progress))
    if confirmation or not (history.expires or history.removed):
        consequence = (
            f"--destroy deletes everything that restore {restore} created on {target}, including its servers and their"
            " disks, and reverts its changes to DNS and load balancer"
        )
        require_cluster_name(config.cluster.name, confirmation=confirmation, consequence=consequence)


def _read_points(site: Site, progress: Reporter) -> Iterable[Point]:
    try:
        return site.read_catalog().points
    except DrkitError as error:
        progress.warn(f"could not check whether these servers have been backed up: {error.message}")
        return ()


def confirm_overwrite(config: Config, plan: RestorePlan, *, confirmation: str) -> None:
    """Require the cluster's name before files or databases that may be newer than the backup are overwritten."""
    from drkit.restore.plan.cluster_plan import LOAD_DUMP, MERGE_FILES
    from drkit.restore.plan.rebuild_spec import PARTIAL

    from_backup = plan.request.volumes == FROM_BACKUP
    overwrites = {MERGE_FILES: from_backup, LOAD_DUMP: from_backup or plan.mode == PARTIAL}
    sources = [step.details.source for step in plan.steps if overwrites.get(step.action)]
    if sources and not plan.request.is_rehearsal:
        consequence = f"the backup of {', '.join(sources)} overwrites the current data on {plan.target}"
        require_cluster_name(config.cluster.name, confirmation=confirmation, consequence=consequence)


def list_backups(site: Site, request: RestoreRequest) -> tuple[Catalog, bool]:
    """Return the catalog with its missing points, and whether this machine has records that would reveal any."""
    # Before the vaults are listed: a backup that ends in between would look missing.
    recorded = read_all_recorded_archives(site.vaults, site.config.cluster.name)
    catalog = site.read_catalog(from_vault=request.from_vault)
    missing = missing_points(site.config.cluster.name, catalog, recorded, site.verifier)
    return replace(catalog, missing=missing), any(record.archives for record in recorded.values())
