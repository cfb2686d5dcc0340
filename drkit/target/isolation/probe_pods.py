"""The test pods of a proof: starting them on a node, sending packets as one of them, and removing them."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple, TypeVar

from drkit.cluster import k3s
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import DRKIT_LABELS, KubeApi, Object, list_items
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.k3s_settings import read_k3s_settings
from drkit.cluster.nodes.pause_pods import build_pause_pod, read_pause_image
from drkit.cluster.nodes.runtime import ensure_python
from drkit.cluster.views.nodes import NodeView
from drkit.common import process
from drkit.common.errors import DrkitError, KubeRefused, RestoreFailed
from drkit.common.waiting import NotReady, wait_for
from drkit.target.isolation import probe
from drkit.target.isolation.probe import Call, Outcome

T = TypeVar("T")

PROBE_LABEL = "drkit.dev/isolation-test"
SYSTEM_NAMESPACE = "kube-system"
"""Webhooks and Pod Security leave this namespace alone, so a pod can start there while all others wait."""

_NAME = "drkit-isolation-test"
_OPEN_POLICY = f"/apis/networking.k8s.io/v1/namespaces/{SYSTEM_NAMESPACE}/networkpolicies/{_NAME}"
_DEFAULT_IMAGE = "rancher/mirrored-pause:3.6"
"""The default of k3s's ``--pause-image``, for a node with another container runtime."""
_ADMISSION_SECONDS = 60.0
_START_SECONDS = 300.0
"""Includes the time to pull the images of the network plugin."""
_PROBE_SECONDS = 60.0
_POLL_SECONDS = 0.3


class ProbePod(NamedTuple):
    """A running test pod."""

    uid: str
    addresses: tuple[str, ...]


@contextmanager
def probing(api: KubeApi) -> Iterator[None]:
    """Keep the user's policies in kube-system from hiding a way out, and remove all test pods after the block."""
    everything: list[Object] = [{}]
    policy = {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": _NAME, "labels": DRKIT_LABELS},
        "spec": {"podSelector": {"matchLabels": {PROBE_LABEL: "true"}}, "ingress": everything, "egress": everything},
    }

    try:
        api.apply(_OPEN_POLICY, policy, dry_run=False)
        yield
    finally:
        with process.cleaning_up(), suppress(DrkitError):
            for pod in list_items(api, "/api/v1/pods", selector=PROBE_LABEL):
                api.delete(_path_of(pod), grace=0)
            api.delete(_OPEN_POLICY)


def find_pause_image(api: KubeApi, name: str, node: Node) -> str:
    """Return the pause image of the node with this name in Kubernetes."""
    view = NodeView.of(api.get(f"/api/v1/nodes/{name}"))
    is_server = view.is_server or view.is_etcd_member

    settings = read_k3s_settings(node, k3s.SERVER_UNIT if is_server else k3s.AGENT_UNIT)
    return read_pause_image(node, settings.data_directory) or _DEFAULT_IMAGE


class NodeProber:
    """The test pods of the node with this name in Kubernetes. Use it within ``probing``."""

    def __init__(self, api: KubeApi, name: str, node: Node) -> None:
        self.name = name
        self.node = node
        self._api = api
        self._image = find_pause_image(api, name, node)

    def create(self, namespace: str = SYSTEM_NAMESPACE, *, host_network: bool = False) -> Object:
        """Create a pod, or raise ``RestoreFailed``."""
        pod = build_pause_pod(f"{_NAME}-", {PROBE_LABEL: "true"}, self.name, self._image)
        pod["spec"]["hostNetwork"] = host_network

        def create_pod() -> Object:
            try:
                return self._api.create(f"/api/v1/namespaces/{namespace}/pods", pod)
            except KubeRefused as error:  # a new namespace gets its service account a moment later
                raise NotReady(error.reason) from error

        return self.wait_for("the admission of a test pod", create_pod, _ADMISSION_SECONDS)

    def await_start(self, pod: Object) -> ProbePod:
        """Wait until a created pod runs, or raise ``RestoreFailed``."""

        def read_running() -> ProbePod:
            status = fields.mapping(self._api.get(_path_of(pod)), "status")
            addresses = tuple(entry["ip"] for entry in fields.items(status, "podIPs"))
            if status.get("phase") != "Running" or not addresses:
                raise NotReady(f"{fields.qualified_name(pod)} is {status.get('phase')}")

            return ProbePod(fields.text(pod, "metadata", "uid"), addresses)

        return self.wait_for("a test pod", read_running, _START_SECONDS)

    def call(self, sender: ProbePod, calls: Sequence[Call]) -> dict[Call, Outcome]:
        """Make the calls as that pod. Raise ``NotReady`` if the probe could not run."""
        source = Path(probe.__file__).read_bytes()
        argv = [ensure_python(self.node), "-", json.dumps([sender.uid, calls])]
        try:
            result = self.node.run(argv, stdin=source, deadline=_PROBE_SECONDS)
        except process.DeadlineExceeded as error:
            raise NotReady(str(error)) from error

        try:
            return dict(zip(calls, map(Outcome, result.stdout.decode().split()), strict=True))
        except ValueError as error:
            raise NotReady(process.tail(result.stderr)) from error

    def wait_for(self, subject: str, attempt: Callable[[], T], seconds: float) -> T:
        """Repeat ``attempt`` while it raises ``NotReady``, and raise ``RestoreFailed`` after ``seconds``."""
        subject = f"{subject} on {self.name}"
        return wait_for(subject, attempt, seconds=seconds, interval=_POLL_SECONDS, error=RestoreFailed)


def _path_of(pod: Object) -> str:
    return f"/api/v1/namespaces/{fields.namespace(pod)}/pods/{fields.name(pod)}"
