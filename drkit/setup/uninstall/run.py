"""Take back the changes of a setup in a safe order: first the jobs, then the logins, and last this machine's files.

Each step can be repeated. A step that fails does not stop the others, but this machine then keeps its files, so that
the user can run the command again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from pathlib import Path

from drkit.backup.close_ssh_firewalls import find_open_firewalls
from drkit.backup.recovery_key.key import RecoveryKey, read_record
from drkit.backup.recovery_key.publish import read_published, require_known_settings
from drkit.cluster.nodes.owner_keys import offering_owner_keys
from drkit.common import process
from drkit.common.errors import DrkitError, PreflightFailed, WrongKey
from drkit.common.progress import Reporter
from drkit.common.values import Value
from drkit.config.model import Config
from drkit.config.sections import LIVE_TARGET
from drkit.restore.engine.assess_plan import find_unfinished_rebuild
from drkit.restore.engine.listing import list_running_restores
from drkit.setup.changes import Change, LocalFiles, OpenSshPort, Removal, Service, Stage, list_changes, setup_record
from drkit.setup.lock import lock_setup
from drkit.setup.uninstall.clean_cluster import StillAtWork
from drkit.setup.uninstall.local_files import delete_local_files, may_have_backups, require_working_key
from drkit.sources.kinds import release_unused
from drkit.steps.target_lock import running_restores
from drkit.vault.site import Site, open_site, read_own_config


class Outcome(StrEnum):
    """What has become of a change."""

    PLANNED = "planned"
    REMOVED = "removed"
    KEPT = "kept"
    """It has the backups, or protects them."""
    LEFT = "left"
    """It could not be removed."""


class UninstalledChange(Value):
    """A change, and for one that is left, the reason and the way to remove it."""

    place: str
    host: str
    what: str
    outcome: Outcome
    reason: str = ""
    hint: str = ""


class UninstallResult(Value):
    """The result of ``drkit uninstall``, in the order of the work."""

    changes: tuple[UninstalledChange, ...]
    has_configuration: bool
    """Whether this machine still has what it needs to try again."""

    @property
    def left(self) -> list[UninstalledChange]:
        return [change for change in self.changes if change.outcome is Outcome.LEFT]


@dataclass(frozen=True, kw_only=True)
class UninstallRequest:
    """What the user has chosen.

    Attributes:
        read_key: returns the user's copy of the recovery key, or None. It is called after the confirmation.
        key_file: the file from which ``read_key`` reads, if any.
        give_up: delete this machine's files although another system cannot be cleaned.
    """

    read_key: Callable[[], RecoveryKey | None]
    key_file: Path | None = None
    give_up: bool = False


@dataclass(frozen=True)
class UninstallPlan:
    """The changes that still exist, in the order of their removal."""

    config: Config
    file: Path
    changes: tuple[Change, ...]

    def as_result(self) -> UninstallResult:
        described = (_describe(change, Outcome.KEPT if change.stays else Outcome.PLANNED) for change in self.changes)
        return UninstallResult(changes=tuple(described), has_configuration=True)


def plan_uninstall(config_file: Path | None, reporter: Reporter) -> UninstallPlan:
    """Return what ``uninstall`` would do. Nothing is changed."""
    config, file = read_own_config(config_file)
    file = file.resolve()
    record = setup_record(config).read()
    if record.may_delete_files:  # some keys may be gone already
        return UninstallPlan(config, file, (LocalFiles(file),))

    with offering_owner_keys():
        changes = list_changes(config, file, record, may_download=False)
        changes += map(OpenSshPort, find_open_firewalls(config))

    if _was_taken_over(open_site(file)):
        reporter.note("another machine looks after these backups now, so only this machine is cleaned")
        changes = [change for change in changes if isinstance(change, Service | LocalFiles) or change.stays]

    remaining = [change for change in changes if change.id not in record.removed]
    return UninstallPlan(config, file, tuple(sorted(remaining, key=lambda change: change.stage)))


def _was_taken_over(site: Site) -> bool:
    record = read_record(site.file)
    published = read_published(site, record) if record else None

    try:
        if record and published:
            require_known_settings(published, record)
    except PreflightFailed:
        return True

    return False


def uninstall(plan: UninstallPlan, request: UninstallRequest, reporter: Reporter) -> UninstallResult:
    """Remove what the plan lists.

    Raises:
        WrongKey: the recovery key is not this setup's. Nothing was changed.
        StillAtWork: an undo, a restore or a rehearsal is running on this machine. Nothing was changed.
        PreflightFailed: an interrupted rebuild still has machines. Nothing was changed.
    """
    _require_no_restore(plan.config)
    record_file = setup_record(plan.config)

    with lock_setup(plan.file, "drkit uninstall", reporter):
        results = []
        if not record_file.read().may_delete_files:
            results = list(_remove_from_other_systems(plan, request, reporter))

        may_delete_files = record_file.read().may_delete_files
        if may_delete_files:
            delete_local_files(plan.config, plan.file, last=record_file.path)
            results.append(_describe(LocalFiles(plan.file), Outcome.REMOVED))

    return UninstallResult(changes=tuple(results), has_configuration=not may_delete_files)


def _require_no_restore(config: Config) -> None:
    """Look on this machine: the Lease does not show a restore to other machines, or an undo of a database outside."""
    name = config.cluster.name

    # An undo has its lock, but no journal yet, while it saves the data.
    if running_restores(name, [LIVE_TARGET, *config.targets]) or list_running_restores(name):
        raise StillAtWork("nothing was changed: an undo, a restore or a rehearsal is running", "wait for it to finish")

    # Only its journal knows the machines, which may have production's data.
    for target in config.targets:
        if refusal := find_unfinished_rebuild(config, target):
            raise refusal


def _remove_from_other_systems(
    plan: UninstallPlan, request: UninstallRequest, reporter: Reporter
) -> Iterator[UninstalledChange]:
    """Revert all but the local files, and record whether those may be deleted."""
    site = open_site(plan.file)
    record_file = setup_record(plan.config)
    removal = Removal(site=site, reporter=reporter, has_backups=may_have_backups(site))
    key = _read_own_key(site, request)

    is_halted = False
    is_complete = True
    for change in plan.changes:
        if change.stays:
            yield _describe(change, Outcome.KEPT)
        elif isinstance(change, LocalFiles):
            continue
        elif is_halted or (change.leads_to_others and not is_complete and not request.give_up):
            yield _describe(change, Outcome.LEFT).replace(reason="it is still needed")
        elif error := _try(partial(_revert, change, removal)):
            is_halted = isinstance(error, StillAtWork)
            is_complete = False
            yield _left(change, error)
        else:
            yield _describe(change, Outcome.REMOVED)

    if not is_halted:
        release_unused(plan.config, reporter)  # the slots of servers that the configuration no longer names

    files = LocalFiles(plan.file)
    if is_halted or not (is_complete or request.give_up):
        yield _describe(files, Outcome.LEFT).replace(reason="drkit needs them to try again")
    elif removal.has_backups and (error := _try(lambda: require_working_key(site, key, request.key_file, reporter))):
        yield _left(files, error)
    else:
        record_file.write(record_file.read().replace(may_delete_files=True))

    for vault in site.vaults.values():
        vault.disconnect()


def _read_own_key(site: Site, request: UninstallRequest) -> RecoveryKey | None:
    record = read_record(site.file)
    key = request.read_key() if record else None

    if key and record and key.name != record.name:
        raise WrongKey(
            f"nothing was changed: that is the recovery key {key.name}, but {site.file} has {record.name}",
            "if you have lost that one: drkit setup keys rotate recovery-key",
        )
    return key


def _revert(change: Change, removal: Removal) -> None:
    # After an interruption, a node may know only the owner's key.
    with offering_owner_keys():
        change.revert(removal)

    if change.stage is Stage.LOGINS:  # drkit cannot look there again
        record_file = setup_record(removal.site.config)
        record = record_file.read()
        record_file.write(record.replace(removed=[*record.removed, change.id]))


def _try(work: Callable[[], None]) -> DrkitError | None:
    try:
        work()
    except DrkitError as error:
        process.check_interrupt()
        return error
    except (OSError, process.DeadlineExceeded) as error:
        return DrkitError(str(error))

    return None


def _describe(change: Change, outcome: Outcome) -> UninstalledChange:
    return UninstalledChange(place=change.place, host=change.host, what=change.text, outcome=outcome)


def _left(change: Change, error: DrkitError) -> UninstalledChange:
    hint = error.hint if isinstance(error, StillAtWork) else change.by_hand or error.hint
    return _describe(change, Outcome.LEFT).replace(reason=error.message, hint=hint)
