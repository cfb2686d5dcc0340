"""The reaper: what rehearsals made and has outlived its time is removed, on each kind of target."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.clock import from_text
from drkit.cluster.api import connect
from drkit.cluster.transport import ALONE
from drkit.errors import DrkitError, ProviderFailed, TargetNotEmpty
from drkit.points import names
from drkit.providers import find
from drkit.restore import production
from drkit.restore.cluster_work import to_standing
from drkit.restore.engine import journal
from drkit.restore.engine.run import hold
from drkit.restore.machines import way
from drkit.restore.new_cluster import reached
from drkit.restore.rehearsal import reap_namespaces

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from datetime import datetime

    from drkit.config.model import Config
    from drkit.observe.progress import Reporter
    from drkit.providers.port import Provider, Thing
    from drkit.restore.engine.journal import Journal


@dataclass(frozen=True)
class Reaped:
    """What came of it, by target.

    Attributes:
        removed: what was removed; nothing where nothing had outlived its time.
        failed: why nothing, or not all, was removed.
        quiet: why a target could not be looked at where this machine knows of nothing to be removed.
    """

    removed: Mapping[str, tuple[Thing, ...]]
    failed: Mapping[str, DrkitError]
    quiet: Mapping[str, DrkitError]


def reap_all(config: Config, now: datetime, reporter: Reporter) -> Reaped:
    """Remove from every target what has outlived its time; one that cannot be asked keeps no other from it.

    A target that cannot be asked is a failure where a rehearsal that began on this machine may have outlived its time
    there. Else it may be one that nobody has made yet: whoever began a rehearsal there sees to it.

    Args:
        config: the configuration.
        now: the time.
        reporter: told what takes long.
    """
    removed: dict[str, tuple[Thing, ...]] = {}
    failed: dict[str, DrkitError] = {}
    quiet: dict[str, DrkitError] = {}
    for target in config.clusters:
        try:
            removed[target] = reap(config, target, now, reporter)
        except DrkitError as error:
            (failed if _outlived(target, now) else quiet)[target] = error
    return Reaped(removed, failed, quiet)


def reap(config: Config, target: str, now: datetime, reporter: Reporter) -> tuple[Thing, ...]:
    """Remove from a target all that rehearsals made there and that has outlived its time; nothing else.

    It can be cut off and called again. What is reaped cannot be resumed any more.

    Args:
        config: the configuration.
        target: one of its clusters.
        now: the time.
        reporter: told what takes long.

    Raises:
        TargetNotEmpty: a restore is at work on the target.
        ProviderFailed: the provider refuses, or does not answer; likewise the cluster's API with errors of its own.
    """
    if not config.clusters[target].may_hold_rehearsals:
        return ()
    with hold(target):
        removed = _reap(config, target, now, reporter)
        for begun in _outlived(target, now):
            begun.write(status=journal.REMOVED)  # whoever removed it: nothing that is over is there any more
        return removed


def _reap(config: Config, target: str, now: datetime, reporter: Reporter) -> tuple[Thing, ...]:
    chosen = config.clusters[target]
    if chosen.makes_machines:
        return tuple(reap_restores(config, find.provider(config, target, reporter), now))
    with ExitStack() as stack:
        ssh = way(chosen.ssh, config.cluster.ssh, makes=False)
        access, _ = reached(to_standing(config, target, ssh, stack), stack)
        return tuple(reap_namespaces(connect(access, ALONE), now))


def _outlived(target: str, now: datetime) -> list[Journal]:
    """The rehearsals of this machine there whose time is over, and of which it does not know that they are gone."""
    found = []
    for begun in journal.every(names.slug(target)):
        known = journal.read(begun)
        if known is not None and known.expires and not known.destroyed and from_text(known.expires) <= now:
            found.append(begun)
    return found


def reap_restores(config: Config, provider: Provider, now: datetime) -> Iterator[Thing]:
    """Remove from a provider what rehearsals made, whichever machine began them, and nothing else.

    Raises:
        TargetNotEmpty: a rehearsal is in production and was kept; the others were removed.
    """
    refusals = []
    failures: list[ProviderFailed] = []
    for restore in provider.outlived(now):
        try:
            production.require_unused(config, provider, restore)
        except TargetNotEmpty as error:
            refusals.append(error)
            continue
        begun = journal.of(restore)
        if begun is not None:
            begun.write(status=journal.DESTROYED)
        try:
            yield from provider.destroy(restore)
        except ProviderFailed as error:
            failures.append(error)  # the other rehearsals cost money too
            continue
        if begun is not None:
            begun.write(status=journal.REMOVED)
    if failures:
        first = failures[0]
        raise ProviderFailed("\n".join(failure.message for failure in failures), first.hint, code=first.code) from first
    if refusals:
        raise refusals[0]
