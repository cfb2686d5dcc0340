"""One run of ``drkit backup``: store every source in its vaults, then store a signed descriptor in each.

Vaults are written in parallel. A source with several vaults is read once per vault, so a stalled or lost vault cannot
delay or corrupt the others, and each copy has its own fingerprint. Nothing counts as backed up until its descriptor
is stored.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime, timedelta
from threading import Lock

from drkit import __version__
from drkit.backup import prepare_vaults, sealing
from drkit.backup.prepare_vaults import PreparedVault, prepare_all_vaults
from drkit.backup.sealing import PointReview, Seal, review_point
from drkit.backup.store_sources import VaultWriter
from drkit.common import process
from drkit.common.clock import Clock, format_timestamp, parse_timestamp
from drkit.common.config.model import Config
from drkit.common.config.sections import CLUSTER, DATABASES
from drkit.common.errors import BackupFailed, ConfigurationError, DrkitError, Interrupted
from drkit.common.progress import Reporter
from drkit.common.state import remove_orphans
from drkit.sources.kinds import discover_sources
from drkit.sources.volumes.volume_claims import UncoveredVolume
from drkit.sources.volumes.volume_source import find_uncovered_volumes
from drkit.steps.source import Source
from drkit.steps.source_discovery import start_discovery
from drkit.vault.local_state import acquire_vault_lock
from drkit.vault.points import archive_names, selection, signing
from drkit.vault.points.descriptor import FAILED, Descriptor, SourceEntry
from drkit.vault.points.missing_archives import record_sealed_point, records_for_descriptor
from drkit.vault.points.retention import ShrinkageNotice
from drkit.vault.points.selection import backup_group
from drkit.vault.points.signing import Signer
from drkit.vault.vault import Vault, VaultListing

_ONE_SECOND = timedelta(seconds=1)
_MAX_POSTDATING = timedelta(days=1)


_ADD_KUBECONFIG = "add cluster: {kubeconfig: …}"
_REQUIREMENTS = {
    DATABASES: ("databases", _ADD_KUBECONFIG + " for CloudNativePG, or databases: [{name: …, dsn: {env: …}}]"),
    CLUSTER: ("kubeconfig and no servers", _ADD_KUBECONFIG),
    "manifests": ("kubeconfig", _ADD_KUBECONFIG),
}
"""What is missing if a scope has no sources, and the hint."""


@dataclass(frozen=True)
class BackupOutcome:
    """The descriptor of a run, and the errors of the vaults in which it could not be sealed."""

    descriptor: Descriptor
    unsealed: Mapping[str, DrkitError] = field(default_factory=dict)
    shrinkage: tuple[ShrinkageNotice, ...] = ()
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


@dataclass(frozen=True, kw_only=True)
class BackupRequest:
    """The contents of one recovery point.

    Attributes:
        volumes: the volumes that no source covers, for the descriptor.
        warnings: warnings from discovering the sources, for the descriptor.
        part_of: the id of a point that several runs share; see ``drkit.backup.merge_runs``. Empty for a standalone run.
    """

    sources: Sequence[Source]
    volumes: Sequence[UncoveredVolume] = ()
    warnings: Sequence[str] = ()
    part_of: str = ""


class BackupRun:
    """One backup. Call ``execute`` once."""

    def __init__(self, config: Config, vaults: Mapping[str, Vault], clock: Clock, reporter: Reporter) -> None:
        self._config = config
        self._cluster = archive_names.slug(config.cluster.name)
        self._vaults = vaults
        self._clock = clock
        self._reporter = reporter
        self._writers: dict[str, VaultWriter] = {}
        self._warnings: list[str] = []
        self._source_names: dict[str, frozenset[str]] = {}
        self._sealed: list[VaultListing] = []

    def execute(self, request: BackupRequest) -> BackupOutcome:
        """Lock and open the vaults, store every source, and seal the recovery point.

        Raises:
            BackupFailed: every source failed; nothing was sealed.
            VaultLocked: another run holds a vault.
            VaultUnreachable: no vault could be reached.
            WrongKey: a passphrase or the signing key is wrong.
            Interrupted: a signal arrived; the stored archives were removed.
        """
        for warning in request.warnings:
            self._warn(warning)
        vaults = {name: self._vaults[name] for source in request.sources for name in source.vaults}
        with ExitStack() as stack:
            for vault in vaults.values():
                wait = self._config.vaults[vault.name].lock_wait
                stack.enter_context(acquire_vault_lock(vault, "drkit backup", wait, self._reporter))
            stack.callback(self._close)
            created = archive_names.point_time(request.part_of) or self._clock.now().replace(microsecond=0)
            point = self._begin(created, request)
            ready, failed = prepare_all_vaults(self._config, vaults, self._vaults, self._clock, self._reporter)
            if self._config.staging is not None and self._config.staging.exists():
                remove_orphans(self._config.staging)
            signer = signing.load_or_create_signer(self._config, may_create=self._may_create_key(ready.values()))
            adjusted = created if request.part_of else self._choose_date(created, ready.values())
            if adjusted != created:
                self._close()
                point = self._begin(adjusted, request)
            for prepared in ready.values():
                prepare_vaults.write_run_marker(prepared.vault, point)
            try:
                entries = self._store_all(request.sources, ready, failed)
                outcome = self._seal(request, self._build_descriptor(request, point, adjusted, entries), signer, ready)
            except KeyboardInterrupt:
                self._remove_own_archives()
                self._remove_markers(ready, point)
                raise Interrupted("interrupted; the archives of this run were removed") from None
            self._remove_markers((name for name in ready if not self._writers[name].vault_is_full), point)
            self._record_archives()
            return outcome

    def _begin(self, created: datetime, request: BackupRequest) -> str:
        """Choose the point id and start preparing the first archives while the vaults are opened."""
        point = request.part_of or archive_names.new_point_id(created)
        sources = request.sources
        source_locks = {source.name: Lock() for source in sources}
        self._writers = {
            name: VaultWriter(
                self._vaults[name],
                self._cluster,
                point,
                [source for source in sources if name in source.vaults],
                source_locks,
                self._clock,
                self._reporter,
            )
            for name in dict.fromkeys(name for source in sources for name in source.vaults)
        }
        for writer in self._writers.values():
            writer.prepare_first()
        return point

    def _close(self) -> None:
        for writer in self._writers.values():
            writer.close()

    def _may_create_key(self, ready: Iterable[PreparedVault]) -> bool:
        if self._config.trusted_keys:
            return True
        return not any(archive_names.parse_archive_name(archive.name) for vault in ready for archive in vault.archives)

    def _choose_date(self, now: datetime, ready: Iterable[PreparedVault]) -> datetime:
        """Return the new point's date: now, or just after the newest point if the clock went back by less than a day.

        After a larger jump, ``Descriptor.follows`` keeps the order, and later points get their real date.
        """
        newest = max((vault.newest for vault in ready if vault.newest), default=now - _ONE_SECOND)
        if now > newest:
            return now
        if newest - now > _MAX_POSTDATING:
            self._warn(
                f"an earlier recovery point is dated {format_timestamp(newest)}, but "
                f"this machine's clock shows {format_timestamp(now)}; "
                "check the clock with timedatectl"
            )
            return now
        self._warn(
            f"this machine's clock ({format_timestamp(now)}) is not after the newest recovery point "
            f"({format_timestamp(newest)}); the new one is dated one second after it"
        )
        return newest + _ONE_SECOND

    def _store_all(
        self, sources: Sequence[Source], ready: Mapping[str, PreparedVault], failed: Mapping[str, DrkitError]
    ) -> tuple[SourceEntry, ...]:
        entries = [
            self._writers[name].report_failure(source, failed[name], "")
            for source in sources
            for name in source.vaults
            if name in failed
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
        vault_order = {source.name: list(source.vaults) for source in sources}
        return tuple(sorted(entries, key=lambda entry: (entry.name, vault_order[entry.name].index(entry.vault))))

    def _build_descriptor(
        self, request: BackupRequest, point: str, created: datetime, stored: Sequence[SourceEntry]
    ) -> Descriptor:
        """Return the unsigned descriptor, or raise the reason why nothing was stored."""
        entries = tuple(self._fail_if_vault_full(entry) for entry in stored)
        used_vaults = {entry.vault for entry in entries if entry.stored}
        if not used_vaults:
            self._raise_nothing_stored(entries)
        self._report_shared_errors()
        for name in used_vaults:
            in_vault = [entry for entry in entries if entry.vault == name]
            self._source_names[name] = self._report_source_changes(name, in_vault)
        return Descriptor(
            id=point,
            cluster=self._config.cluster.name,
            created=format_timestamp(created),
            finished=format_timestamp(self._clock.now()),
            sources=entries,
            versions={"drkit": __version__},
            warnings=tuple(self._warnings),
            volumes=tuple({**asdict(volume), "used_by": list(volume.used_by)} for volume in request.volumes),
            earlier=records_for_descriptor((self._vaults[name] for name in sorted(used_vaults)), self._cluster),
        )

    def _seal(
        self, request: BackupRequest, draft: Descriptor, signer: Signer, ready: Mapping[str, PreparedVault]
    ) -> BackupOutcome:
        """Compare the point with earlier ones, sign its descriptor and store it in each vault that got a source."""
        used_vaults = {entry.vault for entry in draft.sources if entry.stored}
        reviewed = PointReview(descriptor=draft)
        if not request.part_of:
            vaults = [self._vaults[name] for name in sorted(used_vaults)]
            empty = [name for name in used_vaults if ready[name].empty]
            reviewed = review_point(self._config, draft, vaults, self._reporter, empty=empty)
        sealed = reviewed.descriptor
        part = archive_names.PART if request.part_of else archive_names.DESCRIPTOR
        seal = sealing.sign_descriptor(self._cluster, sealed, parse_timestamp(sealed.created), signer, part)

        def seal_vault(name: str) -> None:
            self._seal_in(self._writers[name], sealed, seal)
            prepare_vaults.write_source_names(self._vaults[name], self._cluster, self._source_names[name])

        unsealed = sealing.seal_vaults(used_vaults, seal_vault, self._reporter)
        return BackupOutcome(sealed, unsealed, reviewed.notices)

    def _report_source_changes(self, vault: str, entries: Sequence[SourceEntry]) -> frozenset[str]:
        """Warn of added and removed sources, and return the names to compare the next point with."""
        warnings, source_names = selection.compare_source_names(
            prepare_vaults.read_source_names(self._vaults[vault], self._cluster), entries
        )
        for warning in warnings:
            if warning not in self._warnings:
                self._warn(warning)
        return source_names

    def _warn(self, warning: str) -> None:
        self._warnings.append(warning)
        self._reporter.warn(warning)

    def _seal_in(self, writer: VaultWriter, sealed: Descriptor, seal: Seal) -> None:
        # Listed first, so that a rollback never leaves a descriptor without its archives.
        writer.archives.insert(0, str(seal.name))
        archive = sealing.store_seal(writer.vault, seal)
        if seal.name.part == archive_names.DESCRIPTOR:
            self._sealed.append(sealing.sealed_listing(writer.vault.name, sealed, seal, archive))

    def _record_archives(self) -> None:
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
            return replace(entry, status=FAILED, error=writer.vault_error.message)
        return entry

    def _remove_markers(self, vaults: Iterable[str], point: str) -> None:
        for name in vaults:
            prepare_vaults.remove_run_marker(self._vaults[name], point)


def build_backup_request(config: Config, scope: str | None, *, part_of: str = "") -> BackupRequest:
    """Discover the sources of a scope, or all of them. A cluster that has no databases yet is not an error.

    Raises:
        ConfigurationError: the scope has no configured sources, or a source's vault or secret is missing.
    """
    available = discover_sources(start_discovery(config))
    selected = tuple(source for source in available if scope in (None, backup_group(source.kind), source.kind))
    if not selected and not (scope == DATABASES and config.cluster.kubeconfig is not None):
        requirement, hint = _REQUIREMENTS[scope or DATABASES]
        raise ConfigurationError(f"nothing to back up: cluster {config.cluster.name} has no {requirement}", hint)
    require_source_vaults(config, selected)
    volumes, warnings = find_uncovered_volumes(available)
    if scope == DATABASES:
        # A namespaced account cannot list volumes. The cluster backup reports uncovered volumes anyway.
        warnings = []
    return BackupRequest(sources=selected, volumes=volumes, warnings=warnings, part_of=part_of)


def require_source_vaults(config: Config, selected: Iterable[Source]) -> None:
    """Raise ``ConfigurationError`` if a source uses a vault that is not configured."""
    for source in selected:
        for vault in source.vaults:
            if vault not in config.vaults:
                raise ConfigurationError(
                    f"vaults: {vault} is missing, but {source.name} is backed up to it",
                    f"add vaults: {{{vault}: {{url: …, passphrase: …}}}}",
                )
