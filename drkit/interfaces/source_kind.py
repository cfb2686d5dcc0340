"""``SourceKind``: what the engines ask about one kind of source. ``sources/kinds.py`` lists the kinds."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Generic, NamedTuple, TypeVar

from drkit.cluster.kube.api import KubeApi, KubeClient
from drkit.common.check_runner import CheckSpec
from drkit.common.errors import UsageError
from drkit.common.findings import Finding
from drkit.common.progress import Reporter, Task
from drkit.common.values import Ref, Timestamp, Value
from drkit.config.model import Config
from drkit.interfaces.continuous_archive import ContinuousArchive
from drkit.interfaces.source import Details, Source
from drkit.interfaces.source_discovery import DiscoveryCall
from drkit.vault.base import Vault
from drkit.vault.points.archive_reader import ChecksumReader, discard, open_checked, stream_archive
from drkit.vault.points.descriptor import Descriptor, SourceEntry, SourceTraits, UncoveredVolume
from drkit.vault.site import Site

if TYPE_CHECKING:
    from drkit.cluster.views.workloads import WorkloadView
    from drkit.interfaces.object_rehearsal import ObjectRehearsal
    from drkit.interfaces.restorer import Restorer
    from drkit.steps.base import RecoveryStep
    from drkit.steps.request import RestoreRequest

D = TypeVar("D", bound=Details)
Counts = dict[str, dict[str, int]]
"""The content of a source by unit and item: ``{"rows": {"public.orders": 900}}``. The item ``""`` is the source."""


@dataclass(frozen=True, kw_only=True)
class VerifyCall:
    """One copy of a source to verify, and the means for that."""

    entry: SourceEntry
    descriptor: Descriptor
    vault: Vault
    config: Config
    reporter: Reporter
    task: Task
    api: KubeApi | None = None
    """A cluster that may be used for a dry run."""

    def open(self) -> AbstractContextManager[ChecksumReader]:
        return open_checked(self.vault, self.entry)

    def compare(self, found: Mapping[str, Any]) -> list[Finding]:
        """Return an error for each of the details that were found in the archive and differ from the recorded ones."""
        recorded = {name: self.entry.details.get(name) for name in found}
        return [Finding(message=text) for text in compare_fingerprints(recorded, found)]


class PointDifference(Value):
    """One item of a source that was ``added``, ``removed`` or ``changed``."""

    source: str
    item: str
    change: str = "changed"
    before: Any = None
    after: Any = None


class ListedFile(Value):
    """One entry of a source that consists of files. ``mode`` is as in ``ls -l``."""

    mode: str
    size: int
    modified: Timestamp
    path: str


class ItemState(NamedTuple):
    """An object, table or file in one backup. It has changed if either field has."""

    summary: str
    """Such as ``900 rows``."""
    digest: object = None


class RepositoryShare(NamedTuple):
    """A range of the chunks in a linked repository, in fractions of all. It wraps around at 1."""

    start: float
    share: float


class ShareResult(Value):
    """The bytes that were read of a linked repository, and its archives that are missing or were replaced."""

    bytes: int = 0
    missing: list[str] = []


@dataclass(frozen=True)
class SourceSuggestion:
    """Why a source should be added, and the keys of drkit.yaml that add it."""

    reason: str
    settings: Mapping[str, Any]


class SourceKind(Generic[D]):
    """Everything that drkit knows about one kind of source. The defaults treat a source as an opaque file.

    Every command imports all kinds, so a kind imports the code that does the work inside its methods.
    """

    name: ClassVar[str]
    """The first segment of the names of its sources."""
    details: type[D]
    traits: ClassVar[SourceTraits] = SourceTraits()
    read_in_parallel: ClassVar[bool] = False
    """Whether its sources are small and on different machines, so that a backup reads several at once."""
    restores_to_verify: ClassVar[bool] = False
    """Whether ``verify`` loads the source into a scratch server, instead of only reading it."""
    verified_last: ClassVar[bool] = False
    """Whether ``verify`` is so slow that other kinds go first."""
    follows_postgres: ClassVar[bool] = False
    """Whether it implements ``verify_upgrade``."""
    reads_to_list: ClassVar[bool] = False
    """Whether ``list_items`` reads from the vault."""
    needs_cluster: ClassVar[bool] = True
    """Whether the kind can only be restored to a target that is a cluster."""
    spans_namespaces: ClassVar[bool] = False
    """Whether its one source has items of all namespaces, which are selected as ``KIND/NAMESPACE/…``."""

    # Backup

    def discover(self, call: DiscoveryCall) -> Sequence[Source]:
        """Return the sources that exist now. If they cannot be listed, return one that fails when it is opened.

        Raises:
            ConfigurationError: a setting or a secret is missing or invalid.
        """
        return ()

    def original_name(self, source: str) -> str:
        """Return the name that a source had before a restore renamed it."""
        return source

    def configured_names(self, config: Config) -> Iterable[str]:
        """Return the sources that must have a backup, whatever discovery finds."""
        return ()

    def configured_servers(self, config: Config) -> Iterable[str]:
        """Return the common prefix of the sources on each configured database server."""
        return ()

    def find_uncovered(self, call: DiscoveryCall, sources: Sequence[Source]) -> Sequence[UncoveredVolume]:
        """Return the data that no source of any kind covers, or raise ``SourceFailed``."""
        return ()

    def continuous_archive(self, site: Site, reporter: Reporter) -> ContinuousArchive | None:
        """Return what is archived between backups, if that is configured."""
        return None

    def release(self, config: Config, reporter: Reporter, *, everything: bool) -> None:
        """Remove what continuous archiving keeps on the servers that are no longer archived, or on all of them."""

    def read_only(self, sources: Sequence[Source]) -> AbstractContextManager[None]:
        """Stop the writes to its sources for ``backup --final``. They stay stopped if the block succeeds."""
        return nullcontext()

    def reopen(self, sources: Sequence[Source]) -> list[str]:
        """Revert ``read_only``, and return the names of the sources that were read-only."""
        return []

    def measure(self, entry: SourceEntry) -> Counts:
        """Return the content whose shrinkage is reported. Without any unit, the kind is not watched."""
        return {}

    def read_cluster_token(self, entry: SourceEntry, vaults: Mapping[str, Vault]) -> str:
        """Return the token of k3s for the escrow bundle, if the source holds it."""
        return ""

    # Verification

    def checks(self, config: Config) -> Sequence[CheckSpec]:
        """Return what ``drkit check`` tests without a cluster."""
        return ()

    def cluster_checks(self, config: Config, api: KubeClient) -> Sequence[CheckSpec]:
        """Return what ``drkit check`` tests through the cluster's API."""
        return ()

    def verify(self, call: VerifyCall) -> Iterable[Finding]:
        """Read a source to its end. Return an error for each mismatch, and a warning for what a restore leaves out.

        Raises:
            VerificationFailed: the archive is damaged.
            PreflightFailed: this machine cannot restore the source. Like any other error, it makes the source
                "read, not restored": see ``trial_restore.py``.
        """
        self.read(call.vault, call.entry, call.task)
        return ()

    def read(self, vault: Vault, entry: SourceEntry, task: Task) -> None:
        """Read all of a source, and raise ``VerificationFailed`` unless it is what the descriptor signs."""
        stream_archive(vault, entry, discard, task)

    def read_share(
        self, vault: Vault, entries: Sequence[SourceEntry], share: RepositoryShare, task: Task
    ) -> ShareResult:
        """Read a share of the linked repository that has these backups, newest first. Raises as ``read`` does."""
        return ShareResult()

    def export_repository(
        self, vault: Vault, entry: SourceEntry, write: Callable[[str, bytes], None], task: Task
    ) -> None:
        """Write each file, by its path, of a Borg repository that has only this linked archive. Raises as ``read``."""
        raise UsageError(f"{entry.name} has no linked repository")

    def verify_upgrade(self, call: VerifyCall, major: int) -> Iterable[Finding]:
        """Return an error for each part of a source that this major version of PostgreSQL refuses."""
        return ()

    def rehearse_objects(self, entry: SourceEntry, vault: Vault) -> ObjectRehearsal:
        """Read the objects for the rehearsal of an upgrade. Only the kind that ``spans_namespaces`` has them."""
        raise UsageError(f"{entry.name} has no Kubernetes objects")

    # Restore

    @property
    def restorer(self) -> Restorer:
        """The kind's restore steps and extraction. Without steps, its sources can only be extracted."""
        from drkit.interfaces.restorer import Restorer  # noqa: PLC0415 - a backup does not need it

        return Restorer()

    def saved_images(self, entry: SourceEntry) -> Collection[str]:
        """Return the full names of the container images that a restore of the source gives to the nodes."""
        return ()

    def is_namespaced(self, source: str) -> bool:
        """Return whether the name of a source is ``KIND/NAMESPACE/…``."""
        return False

    def recovery_steps(self, config: Config, request: RestoreRequest) -> Sequence[RecoveryStep]:
        """Return the steps that recover a newer state than the recovery points have."""
        return ()

    # Setup, audit and runbooks

    def list_databases(self, api: KubeClient, cluster: Ref) -> Iterable[str]:
        """Return the databases that the kind would back up in a CloudNativePG cluster, without waiting for it."""
        return ()

    def suggest_dump(self, workload: WorkloadView, sources: Collection[str]) -> SourceSuggestion | None:
        """Suggest a source for a database in the workload that none of the named ``sources`` dumps."""
        return None

    def database_ports(self, workload: WorkloadView) -> Mapping[str, int]:
        """Return the ports, by name, of the database servers that the kind recognizes in a workload."""
        return {}

    def install_programs(self, config: Config, api: KubeClient, ask: Callable[[str], bool]) -> Iterable[str]:
        """Offer to install what the kind's backups need on the nodes, and return a line for each change."""
        return ()

    def locate_database(self, source: str) -> tuple[Ref, str] | None:
        """Return the CloudNativePG cluster and the database that the source with this name holds, if any."""
        return None

    # What the user sees

    def warnings(self, entry: SourceEntry) -> Iterable[str]:
        """Return the warnings about a new backup."""
        return Details.of(entry).warnings

    def summarize(self, entry: SourceEntry) -> str:
        """Return a few words about the content, for the output of ``drkit backup``."""
        return ""

    def describe(self, entry: SourceEntry) -> Iterable[str]:
        """Return lines about the content, for ``drkit points show``."""
        return ()

    def list_files(self, entry: SourceEntry, vault: Vault, paths: Sequence[str]) -> list[ListedFile]:
        """Return the files at or below the paths, for ``drkit points show --files``."""
        raise UsageError(f"{entry.name} has no list of files", "name a volume; drkit find NAMESPACE/ lists objects")

    def list_items(self, entry: SourceEntry, vault: Vault) -> Mapping[str, ItemState]:
        """Return what ``drkit find`` searches in a source. Each name is the source's, ``/`` or ``:``, and a path."""
        return {
            f"{entry.name}:{item}": ItemState(f"{count} {unit}")
            for unit, counts in self.measure(entry).items()
            for item, count in counts.items()
            if item
        }

    def format_item(self, entry: SourceEntry, vault: Vault, name: str, *, public: bool) -> str:
        """Return the text of one of the ``list_items``, without secrets. If ``public``, it has no other data either."""
        raise UsageError(f"{name} cannot be printed", f"extract it: drkit extract --only {entry.name} --output DIR")

    def diff(self, old: SourceEntry, new: SourceEntry) -> Iterable[PointDifference]:
        """Compare the details of two complete backups of a source."""
        return ()

    def diff_archives(
        self, old: SourceEntry, new: SourceEntry, vaults: Mapping[str, Vault]
    ) -> Iterable[PointDifference]:
        """Return the further differences that only the contents of two archives show."""
        return ()


def diff_mappings(source: str, prefix: str, old: Mapping[str, Any], new: Mapping[str, Any]) -> list[PointDifference]:
    """Return the differences between two mappings, each labeled with ``prefix`` and its key."""
    return [
        PointDifference(
            source=source,
            item=f"{prefix} {key}".strip(),
            change="added" if key not in old else "removed" if key not in new else "changed",
            before=old.get(key),
            after=new.get(key),
        )
        for key in sorted(old.keys() | new.keys())
        if key not in old or key not in new or old[key] != new[key]
    ]


def diff_value(source: str, item: str, old: object, new: object) -> list[PointDifference]:
    """Return the difference of one value, if it has changed."""
    return diff_mappings(source, "", {item: old}, {item: new})


def compare_fingerprints(expected: Mapping[str, Any], actual: Mapping[str, Any]) -> list[str]:
    """Return a message for each value that differs."""
    return [
        f"{name} is {actual.get(name)!r}, expected {expected.get(name)!r}"
        for name in sorted({*expected, *actual})
        if expected.get(name) != actual.get(name)
    ]
