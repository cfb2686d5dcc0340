"""Naming the pods that cannot pull their image, at the end of a restore and when a step fails."""

from __future__ import annotations

import time
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from drkit.cluster.kube import fields
from drkit.common import process
from drkit.common.errors import DrkitError
from drkit.common.text_format import join_truncated, printable
from drkit.restore.nodes.cluster_api import list_items
from drkit.restore.plan.rebuild_spec import PARTIAL

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from drkit.cluster.kube.api import KubeApi, Object
    from drkit.restore.engine.executor import StepAction, StepCall
    from drkit.restore.engine.step_graph import RestorePlan


_PULL_FAILURES = frozenset({"ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName"})
_STARTING = frozenset({"ContainerCreating", "PodInitializing"})
_SETTLE_SECONDS = 10.0
"""How long the last step waits for starting pods. A registry refuses a pull much sooner than it completes one."""
_POLL_SECONDS = 0.5
_MAX_PODS = 5
_MAX_LINE = 600
_HINT = "push the image again or fix the pull secret; Kubernetes retries by itself"


def report_image_pulls(
    actions: Mapping[str, StepAction], plan: RestorePlan, connect: Callable[[StepCall], KubeApi | None]
) -> dict[str, StepAction]:
    """Return the actions, extended so that a failing step and the plan's last step name the failed pulls.

    Args:
        connect: returns the target's API, or None if it has not come up yet.
    """

    def run(action: StepAction, call: StepCall) -> Mapping[str, Any] | None:
        try:
            result = action.run(call)
        except DrkitError as error:
            if error.transient or process.is_stopping():
                raise
            if failures := _find_failures(partial(connect, call), plan, seconds=0):
                error.message = "\n".join((error.message, *failures))
                error.hint = "\n".join(filter(None, (error.hint, _HINT)))
            raise
        if call.step == plan.steps[-1]:
            for failure in _find_failures(partial(connect, call), plan, seconds=_SETTLE_SECONDS):
                call.warn(f"{failure}; {_HINT}")
        return result

    return {name: replace(action, run=partial(run, action)) for name, action in actions.items()}


def _find_failures(connect: Callable[[], KubeApi | None], plan: RestorePlan, *, seconds: float) -> list[str]:
    is_full, namespaces = plan.mode != PARTIAL, _selected_namespaces(plan)
    deadline = time.monotonic() + seconds
    try:
        api = connect() if is_full or namespaces else None
        while api is not None:
            pods = [pod for pod in list_items(api, "/api/v1/pods") if is_full or fields.namespace(pod) in namespaces]
            starting = any(reason in _STARTING for pod in pods for _, reason, _ in _waiting_containers(pod))
            if not starting or time.monotonic() >= deadline:
                return describe_pull_failures(pods)
            process.pause(_POLL_SECONDS)
    except (DrkitError, process.DeadlineExceeded):
        pass  # a diagnosis must neither hide the step's own error nor fail a finished restore
    return []


def _selected_namespaces(plan: RestorePlan) -> set[str]:
    renamed = dict(plan.request.namespaces)
    names = (selector.partition("/")[0] for selector in plan.request.objects)
    return {renamed.get(name, name) for name in names}


def describe_pull_failures(pods: Iterable[Object]) -> list[str]:
    """Return one line for each image that cannot be pulled, with its pods and the kubelet's reason."""
    users: dict[str, set[str]] = {}
    reasons: dict[str, str] = {}
    for pod in pods:
        for image, reason, message in _waiting_containers(pod):
            if reason in _PULL_FAILURES:
                users.setdefault(image, set()).add(f"{fields.namespace(pod)}/{fields.name(pod)}")
                reasons[image] = f"{reason}: {message}" if message else reason
    lines = (
        f"cannot pull the image {image} for {join_truncated(sorted(names), _MAX_PODS)}: {reasons[image]}"
        for image, names in sorted(users.items())
    )
    # Image names and registry messages are untrusted.
    return [printable(line)[:_MAX_LINE] for line in lines]


def _waiting_containers(pod: Object) -> Iterator[tuple[str, str, str]]:
    for key in ("initContainerStatuses", "containerStatuses"):
        for status in fields.items(pod, "status", key):
            if waiting := fields.mapping(status, "state", "waiting"):
                yield status.get("image", ""), waiting.get("reason", ""), waiting.get("message", "")
