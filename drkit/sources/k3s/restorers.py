"""What a restore asks the kinds of k3s. They add no step: the rebuild of the nodes reads all of them together."""

from __future__ import annotations

from collections.abc import Mapping
from typing import cast

from drkit.cluster.k3s import DatastoreType
from drkit.cluster.topology import ClusterTopology
from drkit.sources.interfaces.extraction import ExtractCall
from drkit.sources.interfaces.restorer import Restorer
from drkit.sources.k3s.details import DatastoreDetails, source_node
from drkit.sources.k3s.unpack_files import unpack_node_files
from drkit.steps.plan_draft import PlanDraft
from drkit.steps.request import RestoreMode
from drkit.vault.base import Vault
from drkit.vault.points.archive_reader import open_checked, read_json_archive
from drkit.vault.points.descriptor import SourceEntry


class DatastoreRestorer(Restorer):
    """The datastore is restored as a part of the first k3s server."""

    rebuilds = RestoreMode.ETCD
    needs_rebuild = True

    def can_be_isolated(self, source: SourceEntry) -> bool:
        return DatastoreDetails.of(source).datastore in {DatastoreType.EMBEDDED_ETCD, DatastoreType.SQLITE}


class TopologyRestorer(Restorer):
    """The topology needs no step: it tells the other steps what to create."""

    describes_cluster = True
    needs_rebuild = True

    def plan(self, draft: PlanDraft) -> None:
        draft.used_sources += [source.name for source in draft.of_kind("topology")]

    def read_topology(self, vaults: Mapping[str, Vault], source: SourceEntry) -> ClusterTopology:
        return cast("ClusterTopology", read_json_archive(vaults, source))


class MachineRestorer(Restorer):
    """Extracts the files of a node or of an etcd member."""

    describes_cluster = True
    needs_rebuild = True
    unpacks = True

    def extract(self, extraction: ExtractCall) -> None:
        with extraction.directory() as directory, open_checked(extraction.vault, extraction.source) as reader:
            unpack_node_files(reader, directory)


class NodeRestorer(MachineRestorer):
    """Also tells whose files a source has."""

    def node_of(self, source: SourceEntry) -> str:
        return source_node(source.name)
