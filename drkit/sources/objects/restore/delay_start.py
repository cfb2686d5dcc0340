"""Keeping the containers of an isolated clone from starting before its network policy applies to them.

The policy controller of k3s learns a pod's address from its status, which the kubelet reports only after it has started
a container. Until then all packets pass, and a connection from that moment stays open (Kubernetes, "Network Policies",
"Pod lifecycle"). So each pod first starts two sidecars with the pause image. One makes the kubelet report the address,
and the other one gives the controller time.
"""

from __future__ import annotations

import copy
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.nodes.pause_pods import build_pause_container
from drkit.cluster.workloads.pod_specs import pod_spec
from drkit.steps.results import StepResult

DELAY_SECONDS: Final = 10

_SIDECAR: Final[Object] = {
    "restartPolicy": "Always",
    # A quota refuses a container without these.
    "resources": {"requests": {"cpu": "1m", "memory": "4Mi"}, "limits": {"cpu": "100m", "memory": "32Mi"}},
    # These are the API server's defaults, which would otherwise count as differences from the backup.
    "terminationMessagePath": "/dev/termination-log",
    "terminationMessagePolicy": "File",
}


class IsolatedClone(StepResult):
    """The namespaces whose policy is proved, and the image with which their test pods have run."""

    unmasked = ("namespaces", "pause_image")

    namespaces: tuple[str, ...]
    pause_image: str

    def delay_start(self, obj: Object) -> Object:
        """Return a workload of these namespaces with the sidecars, and any other object as it is."""
        is_built_in = fields.api_group(obj) in {"", "apps", "batch"}
        if not (is_built_in and pod_spec(obj) and fields.namespace(obj) in self.namespaces):
            return obj

        first = build_pause_container("drkit-report-address", self.pause_image) | _SIDECAR
        second = build_pause_container("drkit-await-policy", self.pause_image) | _SIDECAR
        second["lifecycle"] = {"postStart": {"sleep": {"seconds": DELAY_SECONDS}}}

        delayed = copy.deepcopy(obj)
        pod = pod_spec(delayed)

        # The original may itself be a clone.
        own = [
            item for item in fields.items(pod, "initContainers") if item["name"] not in {first["name"], second["name"]}
        ]
        pod["initContainers"] = [first, second, *own]

        # No hook may sleep longer than this.
        if pod.get("terminationGracePeriodSeconds", DELAY_SECONDS) < DELAY_SECONDS:
            pod["terminationGracePeriodSeconds"] = DELAY_SECONDS

        return delayed
