"""The jobs that a configuration asks for, and the command that each of them is. Pure."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from drkit.schedule.timing import Times

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from drkit.config.model import Config
    from drkit.config.schedule import Job as Wanted

BACKUP, VERIFY, VERIFY_DEEP, PRUNE, HARDEN, REAP, CHECK, DRILLS, REHEARSAL = KINDS = (
    "backup",
    "verify",
    "verify-deep",
    "prune",
    "harden",
    "reap",
    "check",
    "drills",
    "rehearsal",
)

THE_CLUSTER = "the cluster itself"
"""What drills and jobs that change the cluster share. It is no vault's name: that has no blanks."""


@dataclass(frozen=True)
class Job:
    """One job.

    Attributes:
        name: unique; ``backup/databases``, else its kind.
        kind: one of ``KINDS``.
        times: when.
        limit: seconds that a run may take.
        arguments: the command, without ``drkit`` itself.
        uses: vaults, and ``THE_CLUSTER`` where no drill may be meanwhile; jobs that share one wait for each other.
    """

    name: str
    kind: str
    times: Times
    limit: float
    arguments: tuple[str, ...]
    uses: frozenset[str]

    @property
    def tried_again(self) -> bool:
        """Whether a vault that could not be reached, or was locked, is a reason to come back before the next time."""
        return self.kind in (BACKUP, VERIFY, VERIFY_DEEP, PRUNE)


def jobs(config: Config, file: Path) -> tuple[Job, ...]:
    """All jobs: a backup for each vault with a ``schedule``, then those of the key ``schedule``.

    Args:
        config: what was read from ``file``.
        file: each command is given it; absolute, for it may run elsewhere.
    """
    return (*_backups(config, file), *_others(config, file), *_check(config, file))


def one(config: Config, file: Path, name: str) -> Job | None:
    """The job of that name; ``backup`` is everything as one recovery point, at the time of the vault ``cluster``."""
    if name == BACKUP:
        whole = next((each for each in _backups(config, file) if each.name == f"{BACKUP}/cluster"), None)
        every = frozenset(map(str, config.vaults))
        return whole and replace(whole, name=BACKUP, arguments=(BACKUP, *_common(file)), uses=every)
    return next((each for each in jobs(config, file) if each.name == name), None)


def _backups(config: Config, file: Path) -> Iterator[Job]:
    every = config.schedule
    for vault, settings in config.vaults.items():
        if settings.schedule is not None:
            times = Times(settings.schedule, every.time_zone)
            arguments = ("backup", vault, *_common(file))
            uses = frozenset(config.vaults_of(vault))
            yield Job(f"{BACKUP}/{vault}", BACKUP, times, every.limit, arguments, uses)


def _others(config: Config, file: Path) -> Iterator[Job]:
    every, vaults, cluster = config.schedule, frozenset(map(str, config.vaults)), frozenset({THE_CLUSTER})

    def made(kind: str, wanted: Wanted, uses: frozenset[str], *arguments: str) -> Job:
        return Job(kind, kind, Times(wanted.cron, every.time_zone), wanted.limit or every.limit, arguments, uses)

    common = _common(file)
    if every.prune is not None:
        yield made(PRUNE, every.prune, vaults, "prune", *common)
    if every.verify is not None:
        yield made(VERIFY, every.verify, vaults, "verify", *common)
    if every.verify_deep is not None:
        yield made(VERIFY_DEEP, every.verify_deep, vaults, "verify", "--deep", *common)
    if every.harden is not None and config.patches:
        plan = ("--plan",) if every.harden.plan else ()
        yield made(HARDEN, every.harden, cluster, "harden", *plan, *common)
    if every.reap is not None and any(each.may_hold_rehearsals for each in config.clusters.values()):
        # What is removed from the living cluster must not go while a drill measures it.
        yield made(REAP, every.reap, cluster, "restore", "--reap", *common)
    if every.drills is not None:
        # Drills hurt the cluster that is backed up: nothing runs beside them.
        yield made(DRILLS, every.drills, vaults | cluster, "drill", "run", "--suite", every.drills.suite, *common)
    if every.rehearsal is not None and every.rehearsal.to is None:
        # In a lab, with the lab's own vaults.
        arguments = ("lab", "rehearse", "--mode", every.rehearsal.mode or "etcd", "--json")
        yield made(REHEARSAL, every.rehearsal, frozenset(), *arguments)
    elif every.rehearsal is not None:
        lifetime = f"{every.rehearsal.lifetime:.0f}s"
        asked = ("restore", "--to", str(every.rehearsal.to), "--mode", "manifests", "--rehearsal", lifetime)
        # What the backup lacks, such as a volume in no source, is not lost by a rehearsal.
        yield made(REHEARSAL, every.rehearsal, vaults, *asked, "--accept-data-loss", *common)


def _check(config: Config, file: Path) -> Iterator[Job]:
    schedule = config.schedule
    if schedule.check is not None and any(target.provider == "hetzner" for target in config.clusters.values()):
        times, limit = Times(schedule.check.cron, schedule.time_zone), schedule.check.limit or schedule.limit
        yield Job(CHECK, CHECK, times, limit, ("check", "--targets", *_common(file)), frozenset(config.vaults))


def _common(file: Path) -> tuple[str, ...]:
    return ("--config", str(file), "--json")
