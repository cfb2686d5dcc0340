"""The kind ``manifests``: the objects of the cluster's API."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from drkit.common.findings import Finding
from drkit.config.model import Config
from drkit.interfaces.source import Source
from drkit.interfaces.source_discovery import DiscoveryCall
from drkit.interfaces.source_kind import Counts, ItemState, PointDifference, SourceKind, VerifyCall, diff_value
from drkit.sources.objects.details import ExportDetails
from drkit.vault.base import Vault
from drkit.vault.points.descriptor import SourceEntry, SourceTraits

if TYPE_CHECKING:
    from drkit.interfaces.object_rehearsal import ObjectRehearsal
    from drkit.interfaces.restorer import Restorer

_TRANSIENT_OBJECTS = frozenset({"core/pods", "batch/jobs"})


class Manifests(SourceKind[ExportDetails]):
    """One export of every object that the API can list."""

    name = "manifests"
    details = ExportDetails
    reads_to_list = True
    spans_namespaces = True
    traits = SourceTraits(usable_if_partial=True)

    def discover(self, call: DiscoveryCall) -> Sequence[Source]:
        if call.api is None:
            return ()
        from drkit.sources.objects.source import ManifestsSource

        return [ManifestsSource(call.api, vaults=call.config.cluster.vaults)]

    def configured_names(self, config: Config) -> Iterable[str]:
        return [self.name] if config.cluster.kubeconfig else []

    def measure(self, entry: SourceEntry) -> Counts:
        kinds = self.details.of(entry).kinds
        return {"objects": {name: kind.objects for name, kind in kinds.items() if name not in _TRANSIENT_OBJECTS}}

    def verify(self, call: VerifyCall) -> Iterable[Finding]:
        from drkit.sources.objects.stored_export import verify_export

        return verify_export(call)

    def rehearse_objects(self, entry: SourceEntry, vault: Vault) -> ObjectRehearsal:
        from drkit.sources.objects.stored_export import read_stored_objects
        from drkit.sources.objects.upgrade_effects import UpgradeEffects

        return UpgradeEffects(read_stored_objects(vault, entry))

    def list_items(self, entry: SourceEntry, vault: Vault) -> Mapping[str, ItemState]:
        from drkit.sources.objects.stored_export import list_export

        return list_export(entry, vault)

    def format_item(self, entry: SourceEntry, vault: Vault, name: str, *, public: bool) -> str:
        from drkit.sources.objects.stored_export import format_object

        return format_object(entry, vault, name, public=public)

    def diff(self, old: SourceEntry, new: SourceEntry) -> Iterable[PointDifference]:
        before, after = (self.details.of(entry).versions.get("kubernetes") for entry in (old, new))
        return diff_value(new.name, "Kubernetes", before, after)

    def diff_archives(
        self, old: SourceEntry, new: SourceEntry, vaults: Mapping[str, Vault]
    ) -> Iterable[PointDifference]:
        from drkit.sources.objects.stored_export import diff_exports

        return diff_exports(old, new, vaults)

    @property
    def restorer(self) -> Restorer:
        from drkit.sources.objects.restore.plan import ObjectRestorer

        return ObjectRestorer()
