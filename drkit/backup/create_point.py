"""Create a recovery point: store every source in its vaults, then *seal* the point with a signed descriptor in each.

Nothing counts as backed up until the descriptor is stored. So a run can end at any moment before that, and leaves only
archives that no restore uses.

Vaults are written in parallel. A source with several vaults is read once per vault, so a stalled or lost vault cannot
delay or corrupt the others, and each vault's archive has its own fingerprint.

A *linked* source, such as a volume, is transferred by its node to a Borg repository of its own, and the vault gets only
a small record of it. These transfers come first, and can take days. Meanwhile, the other sources are stored in
*interim* points, in which each running transfer counts as a failed source. ``moments.py`` orders the rest.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial
from threading import Lock
from typing import NoReturn

from drkit import __version__
from drkit.backup import prepare_vaults, sealing
from drkit.backup.descriptor_budget import make_room
from drkit.backup.linked_repositories import unsealed_transfers
from drkit.backup.moments import Moment, plan_moments, read_moment
from drkit.backup.prepare_vaults import PreparedVault, prepare_all_vaults
from drkit.backup.recovery_key.publish import published_number
from drkit.backup.review_point import PointReview, review_point
from drkit.backup.sealing import Seal
from drkit.backup.store_sources import VaultWriter
from drkit.backup.transfer_sources import Transfers, start_transfers
from drkit.backup.verify.recoverability import DAY, backup_interval
from drkit.common import process
from drkit.common.clock import Clock, format_timestamp
from drkit.common.errors import BackupFailed, DrkitError, Interrupted
from drkit.common.findings import Finding
from drkit.common.progress import Reporter
from drkit.common.text_format import first_lines, shorten
from drkit.config.cluster_identity import expected_uid
from drkit.config.model import Config
from drkit.sources.interfaces.linked_source import LinkedSource
from drkit.sources.interfaces.source import AfterHook, Details, Source
from drkit.sources.interfaces.source_discovery import InventoryReport
from drkit.vault.base import VaultListing
from drkit.vault.points import archive_names, selection, signing
from drkit.vault.points.descriptor import FAILED, Descriptor, DescriptorTooLarge, SourceEntry
from drkit.vault.points.missing_archives import describe_unreadable_records, record_sealed_point, records_for_descriptor
from drkit.vault.points.signing import Signer
from drkit.vault.site import Site

_MAX_WARNINGS = 500
_ONE_SECOND = timedelta(seconds=1)
_MAX_POSTDATING = timedelta(days=1)
"""How far a point may be dated ahead of the clock, so that it sorts after the newest one."""

FIRST_INTERIM_SECONDS = 1800.0
"""How long transfers may run until the first interim point. Further ones come as often as scheduled backups do."""


@dataclass(frozen=True, kw_only=True)
class ManualBackup:
    """What the user has asked for in a backup by hand."""

    keep: timedelta | None = None
    """How long to keep the point. Default: 14 days."""
    note: str = ""

    def mark(self, draft: Descriptor) -> Descriptor:
        """Return the descriptor as that of a point made by hand."""
        keep_until = None if self.keep is None else draft.created + self.keep
        return draft.replace(manual=True, keep_until=keep_until, note=self.note)


@dataclass(frozen=True)
class BackupOutcome:
    """The descriptor of a run, and the errors of the vaults in which it could not be sealed."""

    descriptor: Descriptor
    unsealed: Mapping[str, DrkitError] = field(default_factory=dict)
    shrinkage: tuple[Finding, ...] = ()
    """Losses that the user has not accepted, found by this run or by earlier ones."""
    news: tuple[Finding, ...] = ()
    """One message if an application was deleted."""
    errors: Mapping[str, DrkitError] = field(default_factory=dict)
    """Why each failed source has failed, by name."""

    @property
    def complete(self) -> bool:
        """Whether every source is complete in at least one vault that also has the descriptor."""
        sources = self.descriptor.sources
        sealed = {source.name for source in sources if source.ok and source.vault not in self.unsealed}
        return all(source.name in sealed for source in sources)

    @property
    def incomplete_in(self) -> tuple[str, ...]:
        """The vaults whose part of the point is incomplete or unsealed."""
        return tuple(sorted({*self.descriptor.incomplete_in, *self.unsealed}))


@dataclass(frozen=True)
class _Reads:
    """The sources of a point, and the order in which they are read."""

    sources: Sequence[Source]
    moments: Sequence[Moment]
    transfers: Transfers
    running: Collection[str]
    """The linked sources whose first transfer had not ended when the point was begun. They are in no moment."""

    @property
    def linked(self) -> list[Source]:
        return [source for source in self.sources if isinstance(source, LinkedSource)]

    def in_vault(self, sources: Iterable[Source], vault: str) -> list[Source]:
        """Return those of the sources that a vault has. The result of a transfer takes its source's place."""
        results = {key: result for key, result in self.transfers.results().items() if result.name not in self.running}
        return [results.get((source.name, vault), source) for source in sources if vault in source.vaults]

    def by_vault(self) -> dict[str, list[Source]]:
        """Return the sources of each vault in that order. The records of the linked ones come last."""
        ordered = [*(source for moment in self.moments for source in moment.sources), *self.linked]
        vaults = dict.fromkeys(vault for source in self.sources for vault in source.vaults)
        return {vault: [source for source in ordered if vault in source.vaults] for vault in vaults}


def create_point(
    site: Site,
    sources: Sequence[Source],
    clock: Clock,
    reporter: Reporter,
    *,
    inventory: InventoryReport | None = None,
    manual: ManualBackup | None = None,
    before_undo: bool = False,
    keep_until: datetime | None = None,
) -> BackupOutcome:
    """Store every source, and seal the recovery point.

    Args:
        inventory: the applications and the volumes without a backup, for the descriptor. Its warnings are reported.
        manual: set if the user has started the backup by hand. It applies to interim points too.
        before_undo: whether the point saves what an undo is about to overwrite. Such a point is not compared with
            earlier ones, and no interim point precedes it.
        keep_until: when such a point expires, if it is not the only copy of its data.

    Raises:
        BackupFailed: every source failed; nothing was sealed.
        VaultLocked: another run holds a vault.
        VaultUnreachable: no vault could be reached.
        WrongKey: a passphrase or the signing key is wrong.
        Interrupted: a signal arrived; the stored archives were removed.
    """
    report = inventory or InventoryReport()

    def mark(draft: Descriptor) -> Descriptor:
        return manual.mark(draft) if manual else draft.replace(keep_until=keep_until)

    def seal_point(transfers: Transfers) -> BackupOutcome:
        running = transfers.running()

        # An undo has stopped the applications whose data it saves.
        transferred = {} if before_undo else transfers.transferred(running)
        reads = _Reads(sources, plan_moments(sources, transferred, report.applications), transfers, running)
        return _store_and_seal(site, reads, clock, reporter, report, mark, before_undo=before_undo)

    with ExitStack() as stack:
        if any(isinstance(source, LinkedSource) for source in sources):
            # This lock keeps a prune on this machine from deleting transferred archives before a point names them.
            stack.enter_context(unsealed_transfers(site))

        with start_transfers(site, sources, clock, reporter) as transfers:
            if before_undo:
                transfers.wait(None)  # without a time limit
            else:
                _wait_with_interim_points(transfers, seal_point, backup_interval(site.config), reporter)

        return seal_point(transfers)


def _wait_with_interim_points(
    transfers: Transfers, seal_point: Callable[[Transfers], object], interval: float | None, reporter: Reporter
) -> None:
    """Wait for all transfers. An interim point that fails is only a warning, so that they can continue."""
    seconds = FIRST_INTERIM_SECONDS
    while not transfers.wait(seconds):
        reporter.note("finishing the backup without the transfers that are still running")
        try:
            seal_point(transfers)
        except Interrupted:  # also a DrkitError, but it must end the transfers
            process.stop_all()
            raise
        except DrkitError as error:
            reporter.warn(error.message_with_hint)

        seconds = interval or DAY


def _store_and_seal(
    site: Site,
    reads: _Reads,
    clock: Clock,
    reporter: Reporter,
    inventory: InventoryReport,
    mark: Callable[[Descriptor], Descriptor],
    *,
    before_undo: bool,
) -> BackupOutcome:
    config = site.config
    sources_by_vault = reads.by_vault()
    vaults = {name: site.vaults[name] for name in sources_by_vault}

    with (
        site.lock_vaults(vaults, "drkit backup", reporter),
        closing(_NewPoint(site, sources_by_vault, clock, reporter)) as point,
    ):
        unreadable_records = describe_unreadable_records(vaults.values(), site.slug)
        for warning in filter(None, (inventory.error, *inventory.warnings, *unreadable_records)):
            point.warn(warning)

        ready, failed = prepare_all_vaults(config, vaults, site.vaults, clock, reporter)

        signer = signing.load_or_create_signer(config, may_create=_may_create_key(config, ready.values()))
        point.date_after(ready.values())

        with point.removed_if_interrupted(ready):
            entries = point.store_sources(reads, ready, failed)
            draft = point.describe(entries, inventory, before_undo=before_undo)
            draft = mark(draft.replace(configuration=published_number(site)))

            outcome = point.seal(draft, signer, ready)

        point.record_archives()
        return outcome


def _with_after_hooks(entry: SourceEntry, after_hooks: Mapping[str, list[AfterHook]]) -> SourceEntry:
    if not entry.stored or entry.name not in after_hooks:
        return entry
    return entry.replace(details=entry.details | Details(after_hooks=after_hooks[entry.name]).document())


def _may_create_key(config: Config, ready: Iterable[PreparedVault]) -> bool:
    """Return whether a missing signing key may be generated.

    If a vault has archives of a point, the key was lost. With a new one, those points would no longer be trusted,
    unless the user has listed the old public key in ``trusted_keys``.
    """
    if config.trusted_keys:
        return True

    archives = (archive for vault in ready for archive in vault.archives)
    return not any(archive_names.parse_archive_name(archive.name) for archive in archives)


class _NewPoint:
    """A recovery point while it is written. ``_store_and_seal`` shows the order of the calls."""

    def __init__(
        self, site: Site, sources_by_vault: Mapping[str, Sequence[Source]], clock: Clock, reporter: Reporter
    ) -> None:
        self._config = site.config
        self._cluster = site.slug
        self._vaults = site.vaults
        self._sources_by_vault = sources_by_vault
        self._sources_by_name = {source.name: source for sources in sources_by_vault.values() for source in sources}
        self._clock = clock
        self._reporter = reporter

        self._writers: dict[str, VaultWriter] = {}
        self._warnings: list[str] = []
        self._source_names: dict[str, frozenset[str]] = {}
        """For each vault, the names with which the next backup will compare its sources."""
        self._sealed: list[VaultListing] = []
        """The point's archives in each vault that has its descriptor."""

        self._begin(clock.now().replace(microsecond=0))

    def _begin(self, created: datetime) -> None:
        """Choose the point id, and already start Borg for each vault's first archive, because that takes time."""
        self._created = created
        self._id = archive_names.new_point_id(created)

        source_locks = {name: Lock() for name in self._sources_by_name}
        for name, sources in self._sources_by_vault.items():
            self._writers[name] = VaultWriter(
                vault=self._vaults[name],
                point=self._id,
                sources=sources,
                source_locks=source_locks,
                clock=self._clock,
                reporter=self._reporter,
                config=self._config,
            )

        for writer in self._writers.values():
            writer.prepare_first()

    def close(self) -> None:
        """Discard prepared archives that were not used."""
        for writer in self._writers.values():
            writer.close()

    def warn(self, warning: str) -> None:
        """Report a warning, and keep it for the descriptor."""
        self._warnings.append(warning)
        self._reporter.warn(warning)

    def date_after(self, ready: Iterable[PreparedVault]) -> None:
        """Date the point just after the newest one, if the clock went back by less than a day.

        After a larger jump, ``Descriptor.follows`` keeps the order, and later points get their real date.
        """
        now = self._created
        newest = max((vault.newest for vault in ready if vault.newest), default=None)
        if newest is None or now > newest:
            return

        if newest - now > _MAX_POSTDATING:
            self.warn(
                f"an earlier backup is dated {format_timestamp(newest)}, but "
                f"this machine's clock shows {format_timestamp(now)}; "
                "check the clock with timedatectl"
            )
            return

        self.warn(
            f"this machine's clock ({format_timestamp(now)}) is not after the newest backup "
            f"({format_timestamp(newest)}); the new one is dated one second after it"
        )
        self.close()  # the prepared archives have the old date in their names
        self._begin(newest + _ONE_SECOND)

    # Interruptions

    @contextmanager
    def removed_if_interrupted(self, vaults: Collection[str]) -> Iterator[None]:
        """Remove the point's archives after a signal. After a crash, a marker tells the next run to do that."""
        for name in vaults:
            prepare_vaults.write_run_marker(self._vaults[name], self._id)

        try:
            yield
        except KeyboardInterrupt:
            self._remove_own_archives()
            self._remove_markers(vaults)
            raise Interrupted("interrupted; the archives of this run were removed") from None

        # A vault that filled up keeps its marker, so that the next run removes what did not fit.
        self._remove_markers(name for name in vaults if not self._writers[name].ran_out_of_space)

    def _remove_own_archives(self) -> None:
        """Remove this run's archives. If that fails, the next run finds the marker file and removes them."""
        process.allow_spawning()  # a shutdown forbids new child processes, but deleting needs Borg

        for writer in self._writers.values():
            if writer.archives:
                writer.vault.delete(writer.archives)
                writer.archives = []

    def _remove_markers(self, vaults: Iterable[str]) -> None:
        for name in vaults:
            prepare_vaults.remove_run_marker(self._vaults[name], self._id)

    # Storing

    def store_sources(
        self, reads: _Reads, ready: Mapping[str, PreparedVault], failed: Mapping[str, DrkitError]
    ) -> tuple[SourceEntry, ...]:
        """Write to the ready vaults in parallel. Return an entry for each source and vault, stored or failed."""
        entries: list[SourceEntry] = []
        for name, error in failed.items():
            for source in self._sources_by_vault[name]:
                entries.append(self._writers[name].report_failure(source, error))

        store = partial(self._store, ready, reads)
        after_hooks: dict[str, list[AfterHook]] = {}

        with ExitStack() as stack:
            for name in ready:
                stack.enter_context(self._writers[name].phase)

            for moment in reads.moments:
                if hooks := read_moment(moment, store, reads.transfers, self.warn):
                    after_hooks |= {source.name: hooks for source in (*moment.sources, *moment.files)}

            store(reads.linked)

        for name in ready:
            entries += [_with_after_hooks(entry, after_hooks) for entry in self._writers[name].entries()]

        # A source with several vaults gives the same warning in each.
        warnings = [warning for writer in self._writers.values() for warning in writer.warnings]
        self._warnings += dict.fromkeys(warnings)

        return tuple(sorted(entries, key=self._order_in_descriptor))

    def _store(self, vaults: Collection[str], reads: _Reads, sources: Sequence[Source]) -> None:
        """Store sources in all their vaults at once."""

        def store_in(vault: str) -> None:
            self._writers[vault].store(reads.in_vault(sources, vault))

        with ThreadPoolExecutor(max_workers=len(vaults), thread_name_prefix="vault") as pool:
            try:
                list(pool.map(store_in, vaults))
            except BaseException:
                process.stop_all()  # otherwise, leaving the pool would wait until the other vaults are done
                raise

    def _order_in_descriptor(self, entry: SourceEntry) -> tuple[str, int]:
        """Sort by name, and then in the order of the source's vaults: a restore prefers the first."""
        vaults = self._sources_by_name[entry.name].vaults
        return entry.name, vaults.index(entry.vault)

    # Describing

    def describe(self, stored: Sequence[SourceEntry], inventory: InventoryReport, *, before_undo: bool) -> Descriptor:
        """Return the unsigned descriptor, or raise the reason why nothing was stored."""
        entries = tuple(self._fail_if_vault_full(entry) for entry in stored)
        used_vaults = {entry.vault for entry in entries if entry.stored}
        if not used_vaults:
            self._raise_nothing_stored(entries)

        self._report_vault_errors()
        if not before_undo:
            for name in used_vaults:
                in_vault = [entry for entry in entries if entry.vault == name]
                self._source_names[name] = self._report_source_changes(name, in_vault, inventory.stopped)

        vaults = [self._vaults[name] for name in sorted(used_vaults)]
        return Descriptor(
            id=self._id,
            cluster=self._config.cluster.name,
            restored_by=self._config.cluster.restored_by,
            cluster_uid=expected_uid(self._config.cluster),
            created=self._created,
            finished=self._clock.now().replace(microsecond=0),
            sources=entries,
            versions={"drkit": __version__},
            warnings=tuple(shorten(warning) for warning in first_lines(self._warnings, _MAX_WARNINGS)),
            applications=inventory.applications,
            namespaces=inventory.namespaces,
            stopped=inventory.stopped,
            inventory_error=shorten(inventory.error),
            without_databases=inventory.without_databases,
            before_undo=before_undo,
            earlier=records_for_descriptor(vaults, self._cluster),
        )

    def _fail_if_vault_full(self, entry: SourceEntry) -> SourceEntry:
        """Mark an entry as failed if its vault filled up: it is never sealed, and the next run removes it."""
        writer = self._writers.get(entry.vault)
        if writer is None or writer.vault_error is None:
            return entry

        if entry.stored and writer.vault_is_full:
            return entry.replace(status=FAILED, error=writer.vault_error.message)
        return entry

    def _raise_nothing_stored(self, entries: Sequence[SourceEntry]) -> NoReturn:
        """Raise the first vault's error if no vault was usable, and ``BackupFailed`` otherwise."""
        tried = [writer for writer in self._writers.values() if writer.attempted]
        first_error = tried[0].vault_error
        if first_error is not None and all(writer.unusable for writer in tried):
            self._report_vault_errors(except_for=first_error)
            raise first_error

        self._report_vault_errors()
        failures = "\n".join(dict.fromkeys(f"  {entry.name}: {entry.error}" for entry in entries))
        errors = self._errors()
        first_hint = next((error.hint for error in errors.values() if error.hint), "")

        failure = BackupFailed(
            f"every part failed; no backup was made\n{failures}",
            first_hint or "remove the cause, and repeat the command",
            transient=all(error.transient for error in errors.values()),
        )
        failure.errors = errors
        raise failure

    def _errors(self) -> dict[str, DrkitError]:
        return {name: error for writer in self._writers.values() for name, error in writer.errors.items()}

    def _report_vault_errors(self, *, except_for: DrkitError | None = None) -> None:
        """Warn once for each failed vault, instead of once for each of its sources."""
        for writer in self._writers.values():
            error = writer.error_to_report
            if error is not None and error is not except_for:
                self._reporter.warn(error.message_with_hint)

    def _report_source_changes(
        self, vault: str, entries: Sequence[SourceEntry], stopped: Sequence[str]
    ) -> frozenset[str]:
        """Warn of removed sources, and return the names to compare the next point with."""
        names_before = prepare_vaults.last_source_names(self._vaults[vault], self._cluster).read()
        warnings, source_names = selection.compare_source_names(names_before, entries, stopped)

        for warning in warnings:
            if warning not in self._warnings:
                self.warn(warning)

        return source_names

    # Sealing

    def seal(self, draft: Descriptor, signer: Signer, ready: Mapping[str, PreparedVault]) -> BackupOutcome:
        """Compare the point with earlier ones, sign its descriptor and store it in each vault that got a source."""
        used_vaults = {entry.vault: ready[entry.vault] for entry in draft.sources if entry.stored}
        review, seal = self._review_and_sign(draft, signer, used_vaults)

        def seal_vault(name: str) -> None:
            self._seal_in(name, review.descriptor, seal)

        unsealed = sealing.seal_vaults(used_vaults, seal_vault, self._reporter)
        return BackupOutcome(review.descriptor, unsealed, review.shrinkage, review.news, self._errors())

    def _review_and_sign(
        self, draft: Descriptor, signer: Signer, used_vaults: Mapping[str, PreparedVault]
    ) -> tuple[PointReview, Seal]:
        """Review and sign the draft. While it is too large, give up sources and start again."""
        vaults = [self._vaults[name] for name in sorted(used_vaults)]
        empty = [name for name, prepared in used_vaults.items() if prepared.empty]

        while True:
            review = review_point(self._config, draft, vaults, self._reporter, empty=empty)
            try:
                return review, sealing.sign_descriptor(review.descriptor, signer)
            except DescriptorTooLarge as error:
                draft, failed = make_room(draft, error)
                self._reporter.warn(f"{failed.name}: {failed.error}")

    def _seal_in(self, vault: str, descriptor: Descriptor, seal: Seal) -> None:
        # An interrupted run deletes this list in order, and must never leave a descriptor without its archives.
        writer = self._writers[vault]
        writer.archives.insert(0, str(seal.name))

        archive = sealing.store_seal(writer.vault, seal)
        self._sealed.append(sealing.sealed_listing(writer.vault.name, descriptor, seal, archive))

        if vault in self._source_names:
            record = prepare_vaults.last_source_names(writer.vault, self._cluster)
            record.write(sorted(self._source_names[vault]))

    def record_archives(self) -> None:
        """Record the sealed archives on this machine, which then notices if they disappear.

        Call this only when an interruption can no longer remove them.
        """
        verifier = signing.load_verifier(self._config)
        for listing in self._sealed:
            rules = self._config.vaults[listing.vault].keep
            record_sealed_point(self._vaults[listing.vault], self._cluster, listing, rules, verifier)
