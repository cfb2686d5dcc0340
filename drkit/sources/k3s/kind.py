"""The kinds ``datastore``, ``server-files``, ``etcd-host`` and ``topology``: what is needed to rebuild k3s.

Backup, verification and restore reach these sources through the methods of ``SourceKind``. Every command imports this
module, so the methods import the working code only when they are called.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from drkit.cluster.k3s import DatastoreType
from drkit.common.clock import SystemClock
from drkit.common.findings import Finding
from drkit.config.model import Config
from drkit.sources.interfaces.browsable_source import ItemState
from drkit.sources.interfaces.source import Source
from drkit.sources.interfaces.source_discovery import DiscoveryCall
from drkit.sources.interfaces.source_kind import PointDifference, SourceKind, VerifyCall, diff_mappings, diff_value
from drkit.sources.k3s.details import (
    ETCD_HOST,
    DatastoreDetails,
    EtcdMachineDetails,
    ServerFilesDetails,
    TopologyDetails,
)
from drkit.sources.postgres.kind import Databases
from drkit.vault.base import Vault
from drkit.vault.points import archive_names
from drkit.vault.points.descriptor import SourceEntry, SourceTraits

if TYPE_CHECKING:
    from drkit.sources.interfaces.restorer import Restorer
    from drkit.sources.k3s.cluster_topology import TopologySource


class Datastore(SourceKind[DatastoreDetails]):
    """A snapshot of etcd or SQLite, or a dump of PostgreSQL.

    ``DatastoreDetails`` extends the details of a dump, so ``Databases`` describes and compares every datastore. It also
    verifies one in PostgreSQL.
    """

    name = "datastore"
    plain_name = "k3s database"
    details = DatastoreDetails

    def discover(self, call: DiscoveryCall) -> Sequence[Source]:
        config = call.config
        if not config.cluster.is_configured:
            return ()

        from drkit.sources.k3s.datastore.source import DatastoreSource

        # The label only names temporary files on the k3s server. It need not be the id of this backup's point.
        label = archive_names.new_point_id(SystemClock().now())
        source = DatastoreSource(
            call.servers,
            label,
            tuple(config.postgresql.bin_dirs),
            vaults=config.cluster.vaults,
            has_etcd_machines=bool(config.cluster.etcd),
        )
        return [source]

    def configured_names(self, config: Config) -> Iterable[str]:
        return [self.name] if config.cluster.is_configured else []

    def verify(self, call: VerifyCall) -> Iterable[Finding]:
        from drkit.sources.k3s.datastore.source import fingerprint_datastore

        datastore = self.details.of(call.entry).datastore
        if datastore is DatastoreType.POSTGRESQL:
            return Databases().verify(call)

        with call.open() as reader:
            return call.compare(fingerprint_datastore(datastore, reader))

    def warnings(self, entry: SourceEntry) -> Iterable[str]:
        return Databases().warnings(entry)

    def summarize(self, entry: SourceEntry) -> str:
        return Databases().summarize(entry)

    def describe(self, entry: SourceEntry) -> Iterable[str]:
        return Databases().describe(entry)

    def diff(self, old: SourceEntry, new: SourceEntry) -> Iterator[PointDifference]:
        # The size of a datastore changes all the time.
        yield from (change for change in Databases().diff(old, new) if change.item != "bytes")
        yield from diff_value(new.name, "k3s", self.details.of(old).k3s, self.details.of(new).k3s)

    @property
    def restorer(self) -> Restorer:
        from drkit.sources.k3s.restorers import DatastoreRestorer

        return DatastoreRestorer()


class _MachineFiles(SourceKind[ServerFilesDetails]):
    """The base of the kinds whose source is a tar archive of files from one machine."""

    details = ServerFilesDetails
    content = ""
    reads_to_list = False

    def list_items(self, entry: SourceEntry, vault: Vault) -> Mapping[str, ItemState]:  # noqa: ARG002 - it is recorded
        return {f"{entry.name}:{path}": ItemState("", state) for path, state in self.details.of(entry).files.items()}

    def verify(self, call: VerifyCall) -> Iterable[Finding]:
        from drkit.sources.k3s.file_archive import diff_listings, list_archive

        with call.open() as reader:
            actual = list_archive(reader)

        recorded = self.details.of(call.entry).files
        return [Finding(message=change) for change in diff_listings(recorded, actual)]

    def diff(self, old: SourceEntry, new: SourceEntry) -> Iterable[PointDifference]:
        """Report only the paths, because the contents may be secret."""
        changes = diff_mappings(new.name, "", self.details.of(old).files, self.details.of(new).files)
        return [change.replace(before=None, after=None) for change in changes]


class ServerFiles(_MachineFiles):
    """The configuration, tokens and certificates of k3s on each node."""

    name = "server-files"
    plain_name = "files of node {}"
    # Nodes may leave without a warning. But if the source "manifests" failed, the backup could not list the nodes.
    traits = SourceTraits(removable=True, comes_and_goes=True, listed_through=("manifests",))
    read_in_parallel = True

    def discover(self, call: DiscoveryCall) -> Sequence[Source]:
        if not call.nodes:
            return ()

        from drkit.sources.k3s.server_files import NodeDepartures, ServerFilesSource

        extra = tuple(call.config.server_files.extra)
        vaults = call.config.cluster.vaults
        departures = NodeDepartures(call.api) if call.api else None

        sources = []
        for node in call.nodes:
            if node in call.servers:
                sources.append(ServerFilesSource(node, extra, vaults=vaults))
            else:  # an agent may leave the cluster during the backup, and is then no failure
                sources.append(ServerFilesSource(node, vaults=vaults, departures=departures))

        return sources

    @property
    def restorer(self) -> Restorer:
        from drkit.sources.k3s.restorers import NodeRestorer

        return NodeRestorer()


class EtcdMachines(_MachineFiles):
    """What is needed to set up the members of an external etcd again. Their data is the source ``datastore``."""

    name = ETCD_HOST
    details = EtcdMachineDetails
    # A backup that has the datastore has also looked for the members, so one that it does not list was removed.
    traits = SourceTraits(removable=True, comes_and_goes=True, listed_with=("datastore",))

    def discover(self, call: DiscoveryCall) -> Sequence[Source]:
        if not call.etcd_machines:
            return ()

        from drkit.sources.k3s.etcd_hosts.source import EtcdMachineSource

        return [EtcdMachineSource(machine, vaults=call.config.cluster.vaults) for machine in call.etcd_machines]

    def summarize(self, entry: SourceEntry) -> str:
        return f"etcd {EtcdMachineDetails.of(entry).version}"

    @property
    def restorer(self) -> Restorer:
        from drkit.sources.k3s.restorers import MachineRestorer

        return MachineRestorer()


class Topology(SourceKind[TopologyDetails]):
    """The nodes and the infrastructure around them."""

    name = "topology"
    plain_name = "list of nodes and addresses"
    details = TopologyDetails

    def discover(self, call: DiscoveryCall) -> Sequence[TopologySource]:
        cluster = call.config.cluster
        if not cluster.is_configured:
            return ()

        from drkit.sources.k3s.cluster_topology import TopologySource, project_reader

        machines = tuple(dict.fromkeys((*call.nodes, *call.etcd_machines)))
        etcd_addresses = [member.address for member in cluster.etcd if member.address]
        source = TopologySource(
            call.api,
            machines,
            project_reader(cluster),
            vaults=cluster.vaults,
            etcd_addresses=etcd_addresses,
            ssh=cluster.ssh,
            config=call.config,
        )
        return [source]

    def configured_names(self, config: Config) -> Iterable[str]:
        return [self.name] if config.cluster.is_configured else []

    def verify(self, call: VerifyCall) -> Iterator[Finding]:
        from drkit.sources.k3s.cluster_topology import count_stored_resources

        actual = count_stored_resources(call.vault, call.entry)
        expected = self.details.of(call.entry).counts
        if actual != expected:
            yield Finding(message=f"found {actual}, expected {expected}")

    def diff_archives(
        self, old: SourceEntry, new: SourceEntry, vaults: Mapping[str, Vault]
    ) -> Iterable[PointDifference]:
        from drkit.sources.k3s.topology_diff import diff_topology

        return diff_topology(old, new, vaults)

    @property
    def restorer(self) -> Restorer:
        from drkit.sources.k3s.restorers import TopologyRestorer

        return TopologyRestorer()
