"""Source ``manifests``: every object that the cluster's API can list, as one tar file."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass

from drkit.cluster.kube.api import KubeApi
from drkit.sources.interfaces.source import SourceStream
from drkit.sources.objects.export import ManifestExport


@dataclass(frozen=True)
class ManifestsSource:
    """An export of all objects in a cluster."""

    api: KubeApi
    name: str = "manifests"
    kind: str = "manifests"
    vaults: Sequence[str] = ("cluster",)
    file_name: str = "manifests.tar"

    @contextmanager
    def open(self) -> Iterator[SourceStream]:
        with closing(ManifestExport(self.api)) as export:
            yield export
