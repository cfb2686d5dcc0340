"""Naming the usual reasons why a step waits in vain: an image that cannot be pulled, or a pod at the gate.

The executor runs each step of a restore inside ``report_waiting_pods``. A *saved* image is one that the backup has.
A container with ``imagePullPolicy: Always`` asks the registry even for such an image, so the hint offers a patch.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import NamedTuple

from drkit.cluster.image_names import full_image_name
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import GATE_NAME, REQUIRED_LABEL, KubeApi, Object, is_drkit_object, list_items
from drkit.cluster.views.pods import PodView
from drkit.common import process
from drkit.common.errors import DrkitError
from drkit.common.text_format import first_lines, join_truncated, printable
from drkit.common.waiting import poll
from drkit.sources.kinds import saved_images
from drkit.steps.base import RestoreContext, StepCall, StepCategory
from drkit.target.admin_api import AdminApi

_PULL_FAILURE_REASONS = frozenset({"ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName"})
_STARTING_REASONS = frozenset({"ContainerCreating", "PodInitializing"})
_PULL_WAIT_SECONDS = 10.0
"""How long the last step waits for starting pods. A registry refuses a pull much sooner than it completes one."""
_PULL_POLL_SECONDS = 0.5
_MAX_LISTED_PODS = 5
_MAX_HELD_PODS = 20
_MAX_LINE_CHARS = 600
_MAX_COMMANDS = 50
_MAX_COMMAND_CHARS = 2000
_PULL_HINT = "push the image again or fix the pull secret; Kubernetes retries by itself"
_POLICY_HINT = (
    "to use the saved images, run this against the target's cluster;"
    " revert it once the registry is back, or a new image under the same tag is not pulled:"
)


class _WaitingContainer(NamedTuple):
    image: str
    reason: str
    message: str


@contextmanager
def report_waiting_pods(call: StepCall) -> Iterator[None]:
    """Add failed pulls and held pods to the error of a step, and failed pulls to the warnings of the last step."""
    try:
        yield
    except DrkitError as error:
        if error.transient or process.is_stopping():
            raise

        pods = _read_pods(call.context, seconds=0)
        if failures := describe_pull_failures(pods):
            error.message = "\n".join((error.message, *failures))
            error.add_hint(_PULL_HINT)
            error.add_hint(_describe_policy_fix(pods, call.context))

        may_need_pods = call.step.category not in {StepCategory.MACHINES, StepCategory.TRAFFIC}
        if may_need_pods:
            error.add_hint(describe_held_pods(pods))
        raise

    if call.step == call.context.plan.steps[-1]:
        pods = _read_pods(call.context, seconds=_PULL_WAIT_SECONDS)
        for failure in describe_pull_failures(pods):
            call.warn(f"{failure}; {_PULL_HINT}")
        if fix := _describe_policy_fix(pods, call.context):
            call.warn(fix)


def _read_pods(context: RestoreContext, *, seconds: float) -> list[Object]:
    """Return the restored pods, after waiting up to ``seconds`` for starting ones. Empty if they cannot be read."""
    is_rebuild = context.plan.mode.is_rebuild
    namespaces = context.plan.namespaces
    if not (is_rebuild or namespaces):
        return []

    def list_pods(api: KubeApi) -> list[Object]:
        # drkit's own pods get their image later, when the cluster is adopted.
        pods = (pod for pod in list_items(api, "/api/v1/pods") if not is_drkit_object(pod))
        return [pod for pod in pods if is_rebuild or fields.namespace(pod) in namespaces]

    # A diagnosis must neither hide the step's own error nor fail a finished restore.
    with suppress(DrkitError, process.DeadlineExceeded):
        if api := context.shared(AdminApi).diagnostic_api():
            return poll(partial(list_pods, api), until=_have_settled, seconds=seconds, interval=_PULL_POLL_SECONDS)
    return []


def _have_settled(pods: Iterable[Object]) -> bool:
    return not any(_waiting_containers(pod, _STARTING_REASONS) for pod in pods)


def describe_held_pods(pods: Iterable[Object]) -> str:
    """Return a hint about the pods that the gate has denied to the scheduler; empty if there are none."""
    held = [pod for pod in pods if GATE_NAME in fields.text(fields.condition(pod, "PodScheduled"), "message")]
    if not held:
        return ""

    names = join_truncated(sorted(map(fields.qualified_name, held)), _MAX_HELD_PODS)
    return (
        f"these pods were held back until their data is restored: {names}\n"
        "if the step needs one of them, and that pod may start without restored data:"
        f" kubectl label pod -n NAMESPACE POD {REQUIRED_LABEL}=true"
    )


def describe_pull_failures(pods: Iterable[Object]) -> list[str]:
    """Return one line for each image that cannot be pulled, with its pods and the kubelet's reason."""
    pods_by_image: dict[str, set[str]] = {}
    reasons: dict[str, str] = {}
    for pod in pods:
        for image, reason, message in _waiting_containers(pod, _PULL_FAILURE_REASONS):
            pods_by_image.setdefault(image, set()).add(f"{fields.namespace(pod)}/{fields.name(pod)}")
            reasons[image] = f"{reason}: {message}" if message else reason

    lines = []
    for image, pod_names in sorted(pods_by_image.items()):
        listed_pods = join_truncated(sorted(pod_names), _MAX_LISTED_PODS)
        line = f"cannot pull the image {image} for {listed_pods}: {reasons[image]}"
        lines.append(printable(line)[:_MAX_LINE_CHARS])  # image names and registry messages are untrusted

    return lines


def _describe_policy_fix(pods: Iterable[Object], context: RestoreContext) -> str:
    """Return the commands for the workloads that have a saved image, and wait for its registry all the same.

    drkit does not run them: the registry may only be slow to start, and the change would outlast the outage.
    """
    saved = saved_images(context.sources.values())
    commands = set()
    for pod in pods:
        failed = _waiting_containers(pod, _PULL_FAILURE_REASONS)
        if any(full_image_name(container.image) in saved for container in failed):
            commands.add(_policy_command(pod, saved))

    lines = sorted(printable(command) for command in commands if 0 < len(command) <= _MAX_COMMAND_CHARS)
    return "\n".join([_POLICY_HINT, *first_lines(lines, _MAX_COMMANDS)]) if lines else ""


def _policy_command(pod: Object, saved: Collection[str]) -> str:
    """Return the command that lets a pod's workload use its saved images; empty if there is none."""
    changes: dict[str, list[Object]] = {}
    for key in ("initContainers", "containers"):
        for container in fields.items(pod, "spec", key):
            is_saved = full_image_name(fields.text(container, "image")) in saved
            if is_saved and fields.text(container, "imagePullPolicy") == "Always":
                changes.setdefault(key, []).append({"name": container["name"], "imagePullPolicy": "IfNotPresent"})

    kind, _, name = PodView.of(pod).workload.partition("/")
    if not changes or kind not in {"Deployment", "StatefulSet", "DaemonSet"}:
        return ""

    kubectl = ("kubectl", "-n", fields.namespace(pod))
    patch = json.dumps({"spec": {"template": {"spec": changes}}}, separators=(",", ":"))
    command = shlex.join((*kubectl, "patch", f"{kind.lower()}/{name}", "-p", patch))

    if kind == "StatefulSet":  # its controller does not replace a pod that has never been ready
        delete_pod = shlex.join((*kubectl, "delete", f"pod/{fields.name(pod)}"))
        return f"{command} && {delete_pod}"
    return command


def _waiting_containers(pod: Object, reasons: Collection[str]) -> list[_WaitingContainer]:
    containers = []
    for key in ("initContainerStatuses", "containerStatuses"):
        for status in fields.items(pod, "status", key):
            waiting = fields.mapping(status, "state", "waiting")
            reason = waiting.get("reason", "")
            if reason in reasons:
                containers.append(_WaitingContainer(status.get("image", ""), reason, waiting.get("message", "")))

    return containers
