"""The sealed objects of a cluster, read out of the vault once, and what a restore has to know of them as a whole."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

from drkit.cluster import fields
from drkit.errors import PreflightFailed
from drkit.manifests import read, skip
from drkit.restore import database_users, holds, volume_users
from drkit.restore.etcd import scrub
from drkit.restore.objects import parts, rename
from drkit.restore.objects.gather import gather
from drkit.restore.objects.owners import Dependent
from drkit.restore.quarantine import Quarantine, backup_secrets
from drkit.restore.stream import Whole, open_checked

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
    from contextlib import ExitStack
    from typing import Any

    from drkit.cluster.cnpg import PostgresCluster
    from drkit.cluster.kube import Object, Resource
    from drkit.cluster.volumes import Claim
    from drkit.manifests.order import Found
    from drkit.points.descriptor import SourceEntry
    from drkit.restore.holds import Identity
    from drkit.restore.objects.gather import Gathered
    from drkit.vault.port import Vault

MANIFESTS = "manifests"
_GROUP = "postgresql.cnpg.io"
_BLOCK = 256 * 1024


class SealedObjects:
    """The backed-up Kubernetes objects, read from the vault on first use. Thread-safe.

    Args:
        details: the ``parts`` and ``namespaces`` of the step that applies or verifies the objects.
        stack: releases the objects' temporary storage.
    """

    def __init__(
        self,
        vaults: Mapping[str, Vault],
        sources: Mapping[str, SourceEntry],
        details: Mapping[str, Any],
        stack: ExitStack,
    ) -> None:
        self._vaults, self._sources, self._stack = vaults, sources, stack
        self._parts = tuple(parts.parse(f"{parts.SOURCE}/{selector}") for selector in details.get("parts", ()))
        self.namespaces: Mapping[str, str] = details.get("namespaces", {})
        """A map from old to new namespace names."""
        self._lock = threading.Lock()
        self._gathered: Gathered | None = None
        self._quarantine: Quarantine | None = None
        self._dependents: dict[tuple[Resource, str, str], Dependent] = {}

    @property
    def source(self) -> SourceEntry:
        return self._sources[MANIFESTS]

    def gathered(self) -> Gathered:
        """Return the selected objects, with namespaces renamed.

        Raises:
            VerificationFailed: the archive does not match its checksum.
            NoSuchPoint: a requested object is not in the backup.
            RestoreFailed: there is not enough temporary space.
        """
        with self._lock:
            if self._gathered is None:
                source = self.source
                with open_checked(self._vaults[source.vault], source) as reader:
                    loaded = self._stack.enter_context(gather(self._wished(reader)))
                    while reader.read(_BLOCK):
                        pass
                self._gathered = loaded
            return self._gathered

    def _wished(self, whole: Whole) -> Iterator[Found]:
        objects = read.wished(self._record_owners(read.objects(whole.read, self.source.details)))
        selected = parts.select(objects, self._parts) if self._parts else objects
        return rename.renamed(selected, self.namespaces) if self.namespaces else selected

    def _record_owners(self, found: Iterable[Found]) -> Iterator[Found]:
        for kind, obj in found:
            references = fields.items(obj, "metadata", "ownerReferences")
            old, name = fields.namespace(obj), fields.name(obj)
            namespace = self.namespaces.get(old, old)
            replaced = old == namespace and old in self.namespaces.values()
            if references and not replaced and not skip.reason(obj, kind):
                self._dependents[kind, namespace, name] = Dependent(
                    kind=kind, namespace=namespace, name=name, references=references, renamed=namespace != old
                )
            yield kind, obj

    def dependents(self) -> list[Dependent]:
        """Return the selected objects that had owner references."""
        keys = [(entry.kind, entry.namespace, entry.name) for entry in self.gathered().entries]
        return [self._dependents[key] for key in keys if key in self._dependents]

    def of(self, *kinds: Resource) -> list[Object]:
        loaded, resources = self.gathered(), {(kind.group, kind.plural) for kind in kinds}
        return [loaded.load(entry) for entry in loaded.entries if (entry.kind.group, entry.kind.plural) in resources]

    def postgres(self, cluster: PostgresCluster) -> Object:
        """Return a backed-up CloudNativePG Cluster, or raise ``PreflightFailed``."""
        for obj in self.of(scrub.CLUSTERS):
            if (obj["metadata"].get("namespace"), obj["metadata"]["name"]) == (cluster.namespace, cluster.name):
                return obj
        raise PreflightFailed(
            f"the manifests have no Cluster {cluster}, so it cannot be recreated",
            "choose a recovery point whose manifests include it, or exclude its databases",
        )

    def held(self, hosts: Sequence[str], claims: Collection[Claim]) -> frozenset[Identity]:
        """Return the workloads that must not start before the data is restored.

        Args:
            hosts: the host names of external databases.
            claims: the claims whose files will be restored.
        """
        clusters, poolers, secrets = self.of(scrub.CLUSTERS), self.of(scrub.POOLERS), self.of(scrub.SECRETS)
        workloads = self.of(*scrub.WORKLOADS)
        references = database_users.databases(clusters, poolers, secrets, hosts)
        dependents = database_users.users(workloads, references, self.of(scrub.CONFIG_MAPS), secrets)
        selected = holds.choose(workloads, dependents | volume_users.users(workloads, claims))
        return frozenset(holds.identity(workload) for workload in (*selected.held, *selected.followers))

    def quarantine(self, marks: Mapping[str, str]) -> Quarantine:
        """Return the filter for a rehearsal. ``provider_labels`` must be the same on every call.

        The entire archive is scanned, because the selection may include drkit's Secrets without the jobs that use them.
        """
        with self._lock:
            if self._quarantine is None:
                source = self.source
                with open_checked(self._vaults[source.vault], source) as reader:
                    objects = read.wished(read.objects(reader.read, source.details))
                    jobs = (item for item in objects if item[1].get("kind") in {"CronJob", "Job"})
                    renamed = rename.renamed(jobs, self.namespaces) if self.namespaces else jobs
                    object_filter = Quarantine(
                        backup_secrets(obj for _, obj in renamed), bool(self.namespaces), tuple(marks.items())
                    )
                    while reader.read(_BLOCK):
                        pass
                self._quarantine = object_filter
            return self._quarantine

    def mentions(self) -> list[str]:
        """Return a warning for each object whose text appears to refer to a renamed namespace."""
        loaded = self.gathered()
        warnings = []
        for entry in loaded.entries if self.namespaces else ():
            paths = rename.mentions(loaded.load(entry), self.namespaces)
            warnings += [f"{entry} may refer to a namespace by its old name: {', '.join(paths)}"] if paths else []
        return warnings


def is_of_postgres(obj: Object) -> bool:
    """Return whether the object is a CloudNativePG Cluster or Pooler, which a later step creates."""
    group = str(obj.get("apiVersion", "")).partition("/")[0]
    return group == _GROUP and obj.get("kind") in {scrub.CLUSTERS.kind, scrub.POOLERS.kind}
