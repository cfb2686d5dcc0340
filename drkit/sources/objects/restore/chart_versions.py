"""Pinning a HelmChart to the version that the backup had installed."""

from __future__ import annotations

import base64
import json
import logging
import re
import zlib
from collections.abc import Iterable, Iterator
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.resources import TypedObject
from drkit.cluster.workloads.helm_charts import HELM_CHARTS, NamespacedName, chart_release
from drkit.sources.objects.restore.cluster_managed import is_release_record

_log = logging.getLogger(__name__)


_EXACT_VERSION: Final = re.compile(r"v?\d+\.\d+\.\d+([-+][\w.+-]+)?")
_MAX_RELEASE_BYTES: Final = 64 * 1024**2
"""A Secret holds 1 MiB, which its author can make unpack to a thousand times that."""


class ChartVersions:
    """The chart version of each release that was deployed during a backup. Valid once ``collect`` has ended."""

    def __init__(self) -> None:
        self._records: dict[NamespacedName, Object] = {}
        self._unpinned: set[NamespacedName] = set()
        self._versions: dict[NamespacedName, str] = {}

    def collect(self, objects: Iterable[TypedObject]) -> Iterator[TypedObject]:
        """Yield all objects of a backup, and take note of its HelmCharts and releases."""
        for kind, obj in objects:
            labels = fields.labels(obj)
            if is_release_record(obj) and labels.get("status") == "deployed":
                self._records[fields.namespace(obj), labels.get("name", "")] = obj
            elif _follows_newest_version(obj):
                self._unpinned.add(chart_release(obj))
            yield kind, obj

        self._versions = {name: _read_version(self._records[name]) for name in self._unpinned & self._records.keys()}
        self._records.clear()

    def version_for(self, obj: Object) -> str:
        """Return the version that a HelmChart gets; empty for one that keeps its own, and for any other object."""
        return self._versions.get(chart_release(obj), "") if _follows_newest_version(obj) else ""

    def pin(self, obj: Object) -> Object:
        """Return any backed-up object as a restore has to write it."""
        version = self.version_for(obj)
        return {**obj, "spec": {**obj["spec"], "version": version}} if version else obj


def _follows_newest_version(obj: Object) -> bool:
    """Return whether an object is a HelmChart from a repository, with no version or with a range of them."""
    if (fields.api_group(obj), obj.get("kind")) != (HELM_CHARTS.group, HELM_CHARTS.kind):
        return False

    is_one_archive = fields.text(obj, "spec", "chartContent") or fields.text(obj, "spec", "chart").endswith(".tgz")
    return not is_one_archive and not _EXACT_VERSION.fullmatch(fields.text(obj, "spec", "version"))


def _read_version(record: Object) -> str:
    """Return the chart's version in a release, which is JSON in gzip in base64 (Helm, pkg/storage/driver/util.go)."""
    try:
        compressed = base64.b64decode(base64.b64decode(fields.text(record, "data", "release")))
        release = json.loads(zlib.decompressobj(wbits=zlib.MAX_WBITS | 16).decompress(compressed, _MAX_RELEASE_BYTES))
    except (ValueError, zlib.error, RecursionError) as error:
        _log.info("cannot read the Helm release in %s: %s", fields.qualified_name(record), error)
        return ""

    version = fields.text(release, "chart", "metadata", "version")
    return version if _EXACT_VERSION.fullmatch(version) else ""
