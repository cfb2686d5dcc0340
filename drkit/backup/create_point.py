"""Creating a recovery point: store every source in its vaults, then store a signed descriptor in each.

Vaults are written in parallel. A source with several vaults is read once per vault, so a stalled or lost vault cannot
delay or corrupt the others, and each copy has its own fingerprint. Nothing counts as backed up until its descriptor
is stored.

Linked sources are transferred first. If that takes long, the other sources get incomplete points in the meantime.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from threading import Lock

from drkit import __version__
from drkit.backup import prepare_vaults, sealing
from drkit.backup.descriptor_budget import make_room
from drkit.backup.linked_repositories import unsealed_transfers
from drkit.backup.prepare_vaults import PreparedVault, prepare_all_vaults
from drkit.backup.sealing import Seal, review_point
from drkit.backup.store_sources import VaultWriter
from drkit.backup.transfer_sources import Transfers, start_transfers
from drkit.common import process
from drkit.common.clock import Clock, format_timestamp
from drkit.common.errors import BackupFailed, DrkitError, Interrupted
from drkit.common.findings import Finding
from drkit.common.progress import Reporter
from drkit.common.state import remove_orphans
from drkit.common.text_format import first_lines, shorten
from drkit.config.model import Config
from drkit.interfaces.linked_source import LinkedSource
from drkit.interfaces.source import Source
from drkit.vault.base import VaultListing
from drkit.vault.points import archive_names, selection, signing
from drkit.vault.points.descriptor import FAILED, Descriptor, DescriptorTooLarge, SourceEntry, UncoveredVolume
from drkit.vault.points.missing_archives import describe_unreadable_records, record_sealed_point, records_for_descriptor
from drkit.vault.points.signing import Signer
from drkit.vault.site import Site

_MAX_WARNINGS = 500
_ONE_SECOND = timedelta(seconds=1)
_MAX_POSTDATING = timedelta(days=1)
FIRST_INTERIM_SECONDS = 1800.0
_NEXT_INTERIM_SECONDS = 86400.0


@dataclass(frozen=True)
class BackupOutcome:
    """The descriptor of a run, and the errors of the vaults in which it could not be sealed."""

    descriptor: Descriptor
    unsealed: Mapping[str, DrkitError] = field(default_factory=dict)
    shrinkage: tuple[Finding, ...] = ()
    """Losses that the user has not accepted, found by this run or by earlier ones."""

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


def create_point(
    site: Site,
    sources: Sequence[Source],
    clock: Clock,
    reporter: Reporter,
    *,
    uncovered: Sequence[UncoveredVolume] = (),
    warnings: Sequence[str] = (),
    before_undo: bool = False,
) -> BackupOutcome:
    """Store every source, and seal the recovery point.

    Raises:
        BackupFailed: every source failed; nothing was sealed.
        VaultLocked: another run holds a vault.
        VaultUnreachable: no vault could be reached.
        WrongKey: a passphrase or the signing key is wrong.
        Interrupted: a signal arrived; the stored archives were removed.
    """

    def seal_point() -> BackupOutcome:
        results = transfers.results()
        by_vault = {
            name: [results.get((source.name, name), source) for source in sources if name in source.vaults]
            for name in dict.fromkeys(name for source in sources for name in source.vaults)
        }
        return _store_and_seal(site, by_vault, clock, reporter, uncovered, warnings, before_undo=before_undo)

    with ExitStack() as stack:
        if any(isinstance(source, LinkedSource) for source in sources):
            stack.enter_context(unsealed_transfers(site))
        with start_transfers(site, sources, clock, reporter) as transfers:
            _seal_until_transferred(transfers, seal_point, None if before_undo else FIRST_INTERIM_SECONDS, reporter)
        return seal_point()


def _seal_until_transferred(
    transfers: Transfers, seal_point: Callable[[], object], seconds: float | None, reporter: Reporter
) -> None:
    while not transfers.wait(seconds):
        seconds = _NEXT_INTERIM_SECONDS
        reporter.note("sealing a recovery point without the transfers that are still running")
        try:
            seal_point()
        except Interrupted:
            process.stop_all()
            raise
        except DrkitError as error:
            reporter.warn(error.message_with_hint)


def _store_and_seal(
    site: Site,
    sources: Mapping[str, Sequence[Source]],
    clock: Clock,
    reporter: Reporter,
    uncovered: Sequence[UncoveredVolume],
    warnings: Sequence[str],
    *,
    before_undo: bool,
) -> BackupOutcome:
    config = site.config
    vaults = {name: site.vaults[name] for name in sources}
    with (
        site.lock_vaults(vaults, "drkit backup", reporter),
        closing(_NewPoint(site, sources, clock, reporter)) as point,
    ):
        for warning in (*warnings, *describe_unreadable_records(vaults.values(), site.slug)):
            point.warn(warning)
        ready, failed = prepare_all_vaults(config, vaults, site.vaults, clock, reporter)
        if config.staging is not None and config.staging.exists():
            remove_orphans(config.staging)
        signer = signing.load_or_create_signer(config, may_create=_may_create_key(config, ready.values()))
        point.date_after(ready.values())
        with point.removed_if_interrupted(ready):
            entries = point.store_sources(ready, failed)
            outcome = point.seal(point.describe(entries, uncovered, before_undo=before_undo), signer, ready)
        point.record_archives()
        return outcome


def _may_create_key(config: Config, ready: Iterable[PreparedVault]) -> bool:
    if config.trusted_keys:
        return True
    return not any(archive_names.parse_archive_name(archive.name) for vault in ready for archive in vault.archives)


class _NewPoint:
    """A recovery point while it is written. ``sources`` are by vault. The caller must ``close`` it."""

    def __init__(self, site: Site, sources: Mapping[str, Sequence[Source]], clock: Clock, reporter: Reporter) -> None:
        self._config = site.config
        self._cluster = site.slug
        self._vaults = site.vaults
        self._sources = sources
        self._clock = clock
        self._reporter = reporter
        self._writers: dict[str, VaultWriter] = {}
        self._warnings: list[str] = []
        self._source_names: dict[str, frozenset[str]] = {}
        self._sealed: list[VaultListing] = []
        self._begin(clock.now().replace(microsecond=0))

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
        self._remove_markers(name for name in vaults if not self._writers[name].ran_out_of_space)

    def _begin(self, created: datetime) -> None:
        """Choose the point id and start preparing the first archives while the vaults are opened."""
        self._created = created
        self._id = archive_names.new_point_id(created)
        source_locks = {source.name: Lock() for sources in self._sources.values() for source in sources}
        self._writers = {
            name: VaultWriter(
                self._vaults[name],
                self._id,
                sources,
                source_locks,
                self._clock,
                self._reporter,
                config=self._config,
            )
            for name, sources in self._sources.items()
        }
        for writer in self._writers.values():
            writer.prepare_first()

    def close(self) -> None:
        for writer in self._writers.values():
            writer.close()

    def date_after(self, ready: Iterable[PreparedVault]) -> None:
        """Date the point just after the newest one, if the clock went back by less than a day.

        After a larger jump, ``Descriptor.follows`` keeps the order, and later points get their real date.
        """
        now = self._created
        newest = max((vault.newest for vault in ready if vault.newest), default=now - _ONE_SECOND)
        if now > newest:
            return
        if newest - now > _MAX_POSTDATING:
            self.warn(
                f"an earlier recovery point is dated {format_timestamp(newest)}, but "
                f"this machine's clock shows {format_timestamp(now)}; "
                "check the clock with timedatectl"
            )
            return
        self.warn(
            f"this machine's clock ({format_timestamp(now)}) is not after the newest recovery point "
            f"({format_timestamp(newest)}); the new one is dated one second after it"
        )
        self.close()
        self._begin(newest + _ONE_SECOND)

    def store_sources(
        self, ready: Mapping[str, PreparedVault], failed: Mapping[str, DrkitError]
    ) -> tuple[SourceEntry, ...]:
        entries = [
            self._writers[name].report_failure(source, error)
            for name, error in failed.items()
            for source in self._sources[name]
        ]
        with ThreadPoolExecutor(max_workers=len(ready), thread_name_prefix="vault") as pool:
            futures = [pool.submit(self._writers[name].store_all) for name in ready]
            try:
                for future in futures:
                    entries += future.result()
            except BaseException:
                process.stop_all()
                raise
        warnings = [warning for writer in self._writers.values() for warning in writer.warnings]
        self._warnings += dict.fromkeys(warnings)
        vault_order = {source.name: list(source.vaults) for sources in self._sources.values() for source in sources}
        return tuple(sorted(entries, key=lambda entry: (entry.name, vault_order[entry.name].index(entry.vault))))

    def describe(
        self, stored: Sequence[SourceEntry], uncovered: Sequence[UncoveredVolume], *, before_undo: bool
    ) -> Descriptor:
        """Return the unsigned descriptor, or raise the reason why nothing was stored."""
        entries = tuple(self._fail_if_vault_full(entry) for entry in stored)
        used_vaults = {entry.vault for entry in entries if entry.stored}
        if not used_vaults:
            self._raise_nothing_stored(entries)
        self._report_shared_errors()
        for name in () if before_undo else used_vaults:
            in_vault = [entry for entry in entries if entry.vault == name]
            self._source_names[name] = self._report_source_changes(name, in_vault)
        cluster = self._config.cluster
        return Descriptor(
            id=self._id,
            cluster=cluster.name,
            restored_by=cluster.restored_by,
            created=self._created,
            finished=self._clock.now().replace(microsecond=0),
            sources=entries,
            versions={"drkit": __version__},
            warnings=tuple(map(shorten, first_lines(self._warnings, _MAX_WARNINGS))),
            volumes=tuple(uncovered),
            before_undo=before_undo,
            earlier=records_for_descriptor((self._vaults[name] for name in sorted(used_vaults)), self._cluster),
        )

    def seal(self, draft: Descriptor, signer: Signer, ready: Mapping[str, PreparedVault]) -> BackupOutcome:
        """Compare the point with earlier ones, sign its descriptor and store it in each vault that got a source."""
        used_vaults = {entry.vault for entry in draft.sources if entry.stored}
        vaults = [self._vaults[name] for name in sorted(used_vaults)]
        empty = [name for name in used_vaults if ready[name].empty]
        while True:
            reviewed = review_point(self._config, draft, vaults, self._reporter, empty=empty)
            sealed = reviewed.descriptor
            try:
                seal = sealing.sign_descriptor(sealed, signer)
                break
            except DescriptorTooLarge as error:
                draft, failed = make_room(draft, error)
                self._reporter.warn(f"{failed.name}: {failed.error}")

        def seal_vault(name: str) -> None:
            self._seal_in(self._writers[name], sealed, seal)
            if (names := self._source_names.get(name)) is not None:
                prepare_vaults.last_source_names(self._vaults[name], self._cluster).write(sorted(names))

        unsealed = sealing.seal_vaults(used_vaults, seal_vault, self._reporter)
        return BackupOutcome(sealed, unsealed, reviewed.shrinkage)

    def _report_source_changes(self, vault: str, entries: Sequence[SourceEntry]) -> frozenset[str]:
        """Warn of added and removed sources, and return the names to compare the next point with."""
        warnings, source_names = selection.compare_source_names(
            prepare_vaults.last_source_names(self._vaults[vault], self._cluster).read(), entries
        )
        for warning in warnings:
            if warning not in self._warnings:
                self.warn(warning)
        return source_names

    def warn(self, warning: str) -> None:
        self._warnings.append(warning)
        self._reporter.warn(warning)

    def _seal_in(self, writer: VaultWriter, sealed: Descriptor, seal: Seal) -> None:
        # Listed first, so that a rollback never leaves a descriptor without its archives.
        writer.archives.insert(0, str(seal.name))
        archive = sealing.store_seal(writer.vault, seal)
        self._sealed.append(sealing.sealed_listing(writer.vault.name, sealed, seal, archive))

    def record_archives(self) -> None:
        """Record the sealed archives locally. Call this only when the run can no longer be rolled back."""
        verifier = signing.load_verifier(self._config)
        for sealed in self._sealed:
            rules = self._config.vaults[sealed.vault].keep
            record_sealed_point(self._vaults[sealed.vault], self._cluster, sealed, rules, verifier)

    def _report_shared_errors(self, *, raised: DrkitError | None = None) -> None:
        for writer in self._writers.values():
            if (error := writer.error_to_report) and error is not raised:
                self._reporter.warn(error.message_with_hint)

    def _raise_nothing_stored(self, entries: Sequence[SourceEntry]) -> None:
        """Raise the vault's error if no vault was usable, and ``BackupFailed`` otherwise."""
        tried = [writer for writer in self._writers.values() if writer.attempted]
        if tried[0].vault_error is not None and all(writer.unusable for writer in tried):
            self._report_shared_errors(raised=tried[0].vault_error)
            raise tried[0].vault_error
        self._report_shared_errors()
        failures = "\n".join(dict.fromkeys(f"  {entry.name}: {entry.error}" for entry in entries))
        transient = all(writer.transient for writer in self._writers.values())
        raise BackupFailed(
            f"every source failed; nothing was sealed\n{failures}",
            "test each connection: drkit check",
            transient=transient,
        )

    def _remove_own_archives(self) -> None:
        """Remove this run's archives. If that fails, the next run finds the marker file and removes them."""
        process.allow_spawning()
        for writer in self._writers.values():
            if writer.archives:
                writer.vault.delete(writer.archives)
                writer.archives = []

    def _fail_if_vault_full(self, entry: SourceEntry) -> SourceEntry:
        """Mark an entry as failed if its vault filled up: it is never sealed, and the next run removes it."""
        writer = self._writers.get(entry.vault)
        if entry.stored and writer is not None and writer.vault_is_full and writer.vault_error is not None:
            return entry.replace(status=FAILED, error=writer.vault_error.message)
        return entry

    def _remove_markers(self, vaults: Iterable[str]) -> None:
        for name in vaults:
            prepare_vaults.remove_run_marker(self._vaults[name], self._id)
