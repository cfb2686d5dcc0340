"""Find the sources whose every backup a thief of drkit's credentials could destroy.

A prune key deletes its vault, and an append-only key can make it unreadable. So each source needs a locked copy, or a
vault on a Storage Box whose snapshots none of drkit's tokens can delete. Whether a locked copy is recent and still
locked has findings of its own, in ``copies.py``.
"""

from __future__ import annotations

import logging
import posixpath
from collections.abc import Container, Iterator, Sequence
from datetime import datetime, timedelta

from drkit.common import process, state
from drkit.common.errors import ConfigurationError, DrkitError
from drkit.common.findings import Finding
from drkit.common.state_files import StateFile
from drkit.common.text_format import format_age, join_truncated
from drkit.common.values import Timestamp, Value
from drkit.config.model import Config
from drkit.providers.hetzner import storage_box
from drkit.providers.hetzner.snapshots import Snapshots, read_snapshots
from drkit.service.status.findings import note, risk
from drkit.service.status.model import ACCEPTABLE
from drkit.vault.borg_command import vault_identity
from drkit.vault.points.descriptor import SourceEntry

DELETABLE = "deletable"

_MAX_SNAPSHOT_AGE = timedelta(days=8)
"""This allows a weekly snapshot plan."""
_FIRST_SNAPSHOT_WAIT = timedelta(hours=36)
"""How long a new setup waits for its first daily snapshot, before the lack of one is a risk."""
_TOLERATED_API_OUTAGE = timedelta(days=3)
_MAX_NAMED_SOURCES = 3
_INIT_HINT = "drkit init  # offers snapshots, or a locked bucket"

_log = logging.getLogger(__name__)


class _LastAnswer(Value):
    at: Timestamp
    snapshots: Snapshots


def read_deletable_findings(
    config: Config, archives: Sequence[SourceEntry], onsite: Container[str], first_backup: datetime, now: datetime
) -> Iterator[Finding]:
    """Yield one finding if some sources have no backup that is out of the reach of drkit's credentials.

    Args:
        archives: see ``find_newest_archives``.
        onsite: the vaults with the risk ``onsite``, which includes this one.
        first_backup: the time of the oldest recovery point. An earlier snapshot has no backups.
    """
    candidates = [entry for entry in archives if entry.vault not in onsite and not _is_copied(config, entry)]

    # The vaults in one directory share their snapshots, so the API is asked once for all of them.
    flaws_by_directory: dict[str, Finding | None] = {}
    flaws_by_source: dict[str, list[Finding | None]] = {}
    for entry in candidates:
        if entry.vault not in config.vaults:
            continue

        directory = posixpath.dirname(config.vaults[entry.vault].url)
        if directory not in flaws_by_directory:
            flaws_by_directory[directory] = _read_flaw(config, entry.vault, first_backup, now)
        flaws_by_source.setdefault(entry.name, []).append(flaws_by_directory[directory])

    # A source is as safe as the best of its vaults.
    exposed = {
        source: min(filter(None, flaws), key=lambda flaw: flaw.severity.rank)
        for source, flaws in flaws_by_source.items()
        if None not in flaws
    }
    if not exposed:
        return

    worst = max(exposed.values(), key=lambda flaw: flaw.severity.rank)
    names = join_truncated(sorted(exposed), _MAX_NAMED_SOURCES)
    yield worst.replace(message=f"drkit's own keys could destroy every backup of {names}: {worst.message}")


def _is_copied(config: Config, entry: SourceEntry) -> bool:
    is_volume = bool(entry.linked)
    return any(copy.volumes or not is_volume for copy in config.copies.values())


def _read_flaw(config: Config, vault: str, first_backup: datetime, now: datetime) -> Finding | None:
    """Return why snapshots do not protect a vault, or None if they do."""
    if vault not in storage_box.vault_names(config):
        hint = "set volumes: true for a copy in drkit.yaml" if config.copies else _INIT_HINT
        return _flaw("no locked copy has them", hint)

    try:
        snapshots = _read_despite_outage(config, vault, now)
    except DrkitError as error:
        return _flaw(f"the snapshots cannot be listed: {error.message}", "drkit check")

    if snapshots is None:
        return _flaw("no snapshot is known, and no locked copy has them", _INIT_HINT)
    return _judge_snapshots(snapshots, first_backup, now)


def _judge_snapshots(snapshots: Snapshots, first_backup: datetime, now: datetime) -> Finding | None:
    box = f"Storage Box {snapshots.box}"
    plan_hint = "turn on daily automatic snapshots in the Hetzner Console"

    if snapshots.deletable_with:
        hint = "move the Storage Box to a Hetzner project of its own, then run: drkit init"
        return _flaw(f"{snapshots.deletable_with} can delete {box} and its snapshots", hint)

    if not snapshots.has_plan:
        return _flaw(f"{box} has no snapshot plan", plan_hint)

    if snapshots.newest is None or snapshots.newest < first_backup:
        message = f"{box} has taken no snapshot of them yet"
        hint = "wait for its snapshot plan, or take one in the Hetzner Console"
        is_new_setup = now - first_backup < _FIRST_SNAPSHOT_WAIT
        return note(DELETABLE, message, hint) if is_new_setup else _flaw(message, hint)

    age = now - snapshots.newest
    if age > _MAX_SNAPSHOT_AGE:
        return _flaw(f"the last snapshot of {box} is {format_age(age.total_seconds())} old", plan_hint)

    return None


def _flaw(reason: str, hint: str) -> Finding:
    return risk(DELETABLE, reason, hint, code=ACCEPTABLE)


def _read_despite_outage(config: Config, vault: str, now: datetime) -> Snapshots | None:
    """Ask Hetzner, or else return its recent answer: an outage of the API deletes no snapshot."""
    path = state.cache_dir() / f"{vault_identity(config.vaults[vault].url)}.snapshots.json"
    cache = StateFile[_LastAnswer | None](path, _LastAnswer, default=None)

    try:
        snapshots = read_snapshots(config, vault)
    except ConfigurationError:  # such as a project that no longer has the Storage Box
        raise
    except DrkitError:
        process.check_interrupt()
        last = cache.read()
        if last is None or now - last.at > _TOLERATED_API_OUTAGE:
            raise
        return last.snapshots

    if snapshots is not None:
        try:
            cache.write(_LastAnswer(at=now, snapshots=snapshots))
        except OSError as error:
            _log.info("cannot record the snapshots of vault %s: %s", vault, error)

    return snapshots
