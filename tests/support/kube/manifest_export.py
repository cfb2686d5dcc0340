"""Manifest exports for tests, produced by the real backup source."""

from __future__ import annotations

import io
import os
from dataclasses import dataclass
from typing import Any

from drkit.cluster.kube.api import KubeApi, Object, Resource
from drkit.common.tar import read_tar
from drkit.sources.objects import read_export
from drkit.sources.objects.details import ExportDetails
from drkit.sources.objects.source import ManifestsSource


@dataclass(frozen=True)
class Exported:
    """The archive and descriptor details of an export."""

    archive: bytes
    details: dict[str, Any]

    @property
    def files(self) -> dict[str, bytes]:
        """The content of each file, by path."""
        return {entry.name: content.read_all(entry.size) for entry, content in read_tar(io.BytesIO(self.archive))}

    @property
    def raw(self) -> list[Object]:
        """All objects as they were read back."""
        return [
            obj
            for _, obj in read_export.read_raw_objects(
                io.BytesIO(self.archive).read, ExportDetails.model_validate(self.details)
            )
        ]

    @property
    def restorable(self) -> list[tuple[Resource, Object]]:
        """The input of a restore: every raw object with its kind."""
        return list(
            read_export.read_raw_objects(io.BytesIO(self.archive).read, ExportDetails.model_validate(self.details))
        )

    @property
    def manifests(self) -> list[tuple[Resource, Object]]:
        """The objects as the YAML files have them."""
        return list(read_export.restorable_objects(self.restorable))


def export(api: KubeApi) -> Exported:
    """Export all objects of a cluster."""
    with ManifestsSource(api).open() as stream:
        out = io.BytesIO()
        while block := os.read(stream.fileno(), 65536):
            out.write(block)
        stream.finish()
        return Exported(out.getvalue(), stream.details())
