"""What a restore must know about the charts that k3s's Helm controller installs (github.com/k3s-io/helm-controller).

For a HelmChart that is new or has changed, the controller starts a Job that runs ``helm upgrade``. That has two
dangers for a restored application:

- If a hook of the chart waits at the gate, the release fails. With the default ``failurePolicy``, the Job then runs
  ``helm uninstall``, which deletes the chart's claims. So the Job itself waits for the application's data.
- Without an exact ``version``, it installs the newest chart. So the restored HelmChart gets the backup's version.
"""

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
from drkit.cluster.kube.restorable import is_packaged_chart
from drkit.cluster.views.base import api_resource
from drkit.sources.objects.apply_order import TypedObject
from drkit.sources.objects.gate.cluster_pods import ClusterPods, expected_pods
from drkit.sources.objects.restore.cluster_managed import NamespacedName, chart_release, is_release_record

_log = logging.getLogger(__name__)

HELM_CHARTS: Final = api_resource("helm.cattle.io/v1", "helmcharts", "HelmChart")
_JOB_LABEL: Final = "helmcharts.helm.cattle.io/chart"
_EXACT_VERSION: Final = re.compile(r"v?\d+\.\d+\.\d+([-+][\w.+-]+)?")
_MAX_RELEASE_BYTES: Final = 64 * 1024**2
"""A Secret holds 1 MiB, which its author can make unpack to a thousand times that."""


# The controller's Jobs. Their variables are in pkg/controllers/chart/chart.go.


def runs_helm(pod: Object) -> bool:
    """Return whether a pod installs, upgrades or deletes a chart for k3s."""
    return _JOB_LABEL in fields.labels(pod)


def installs_part_of_k3s(pod: Object) -> bool:
    """Return whether a pod installs a packaged chart, or one that a node needs to become ready (``bootstrap``)."""
    is_packaged = is_packaged_chart({"spec": {"chart": _variable(pod, "CHART")}})
    return runs_helm(pod) and (is_packaged or _variable(pod, "BOOTSTRAP") == "true")


def installs_application(pod: Object) -> bool:
    """Return whether a pod runs Helm for any other chart. A restore applies that chart's objects by itself."""
    return runs_helm(pod) and not installs_part_of_k3s(pod)


def release_namespace(pod: Object) -> str:
    """Return the namespace that such a pod installs into; empty if it does not say."""
    return _variable(pod, "TARGET_NAMESPACE")


def _variable(pod: Object, name: str) -> str:
    containers = fields.items(pod, "spec", "containers")
    variables = [entry for container in containers for entry in fields.items(container, "env")]
    return next((fields.text(entry, "value") for entry in variables if entry.get("name") == name), "")


def expected_helm_pods(cluster: ClusterPods) -> Iterator[Object]:
    """Yield the pod that each application's HelmChart would start if it changed. The gate must be closed by then."""
    for chart in cluster.objects(HELM_CHARTS):
        if is_packaged_chart(chart) or fields.at(chart, "spec", "bootstrap"):
            continue

        namespace, name = chart_release(chart)
        container = {"name": "helm", "env": [{"name": "TARGET_NAMESPACE", "value": namespace}]}
        template = {"metadata": {"labels": {_JOB_LABEL: name}}, "spec": {"containers": [container]}}
        metadata = {"namespace": fields.namespace(chart), "name": f"helm-install-{name}"}
        job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": {"template": template}}
        yield from expected_pods(job)


# The version of the backup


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
