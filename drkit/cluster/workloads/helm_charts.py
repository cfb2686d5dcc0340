"""What a restore must know about the charts that k3s's Helm controller installs (github.com/k3s-io/helm-controller).

For a HelmChart that is new or has changed, the controller starts a Job that runs ``helm upgrade``. That has two
dangers for a restored application:

- If a hook of the chart waits at the gate, the release fails. With the default ``failurePolicy``, the Job then runs
  ``helm uninstall``, which deletes the chart's claims. So the Job itself waits for the application's data.
- Without an exact ``version``, it installs the newest chart. So the restored HelmChart gets the backup's version.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.restorable import is_packaged_chart
from drkit.cluster.views.base import api_resource
from drkit.cluster.workloads.cluster_pods import ClusterPods, expected_pods

_log = logging.getLogger(__name__)

HELM_CHARTS: Final = api_resource("helm.cattle.io/v1", "helmcharts", "HelmChart")
_JOB_LABEL: Final = "helmcharts.helm.cattle.io/chart"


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


NamespacedName = tuple[str, str]


def chart_release(chart: Object) -> NamespacedName:
    """Return the namespace and the name of the release that a HelmChart installs."""
    namespace = fields.text(chart, "spec", "targetNamespace") or fields.namespace(chart)
    return namespace, fields.name(chart)
