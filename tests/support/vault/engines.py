"""Backup, verification and pruning in the test's process, with any vaults and sources."""

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

from drkit.backup.accept.loss import accept_losses
from drkit.backup.create_point import BackupOutcome, create_point
from drkit.backup.prune.run import prune
from drkit.backup.verify.archives import VerifyRun
from drkit.common.clock import Clock, SystemClock
from drkit.common.progress import PlainReporter
from drkit.config.model import Config
from drkit.sources.interfaces.source import Source
from drkit.vault.base import Vault
from drkit.vault.points.signing import load_verifier
from drkit.vault.site import Site


def site_of(config: Config, vaults: Mapping[str, Vault]) -> Site:
    return Site(config, cast("Any", vaults), load_verifier(config), Path("drkit.yaml"))


def run_backup(
    config: Config, vaults: Mapping[str, Vault], sources: Sequence[Source], clock: Clock | None = None
) -> BackupOutcome:
    return create_point(site_of(config, vaults), sources, clock or SystemClock(), PlainReporter())


def start_verification(config: Config, vaults: Mapping[str, Vault], clock: Clock | None = None) -> VerifyRun:
    return VerifyRun(site_of(config, vaults), clock or SystemClock(), PlainReporter())


def run_prune(
    config: Config, vaults: Mapping[str, Vault], clock: Clock | None = None, accepted: Collection[str] = ()
) -> set[str]:
    """Accept that archives of some points are missing, prune, and return the removed points."""
    site = site_of(config, vaults)
    accept_losses(site, [f"missing/{point}" for point in accepted], lambda _: None, PlainReporter())
    report = prune(site, clock or SystemClock(), PlainReporter())
    return {point for result in report.vaults.values() for point in result.removed}
