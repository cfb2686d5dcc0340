"""Telling the user why a restore waits for a volume, and which other storage class it could use."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, list_if_served
from drkit.cluster.workloads.claims import pod_claims
from drkit.common.errors import DrkitError
from drkit.common.text_format import printable_name, shorten
from drkit.sources.objects.restore.replaced_classes import offer_other_class
from drkit.sources.objects.restore.storage_moves import replace_classes, storage_moves
from drkit.steps.base import RestoreContext

_log = logging.getLogger(__name__)

REPORT_SECONDS = 20.0
"""How long a wait lasts before its reason is shown, and how often that is read again."""
_OFFER_SECONDS = 120.0
"""How long a wait lasts before another class is offered. On a new cluster, a working provisioner has to start first."""
_MAX_REASON_LENGTH = 300


@contextmanager
def awaiting_storage(
    api: KubeApi, context: RestoreContext, namespace: str, is_awaited: Callable[[Object], bool]
) -> Iterator[None]:
    """Report each reason for which one of a namespace's claims gets no volume or no mount during the block.

    An error of the block gets the current reasons as hints. The target's ``storage_classes`` are applied first, because
    the user may have set them since the last attempt.
    """
    if context.target.storage_classes:
        replace_classes(api, storage_moves(context))

    ended = threading.Event()

    def explain(*, with_offer: bool) -> list[str]:
        try:
            return list(_explain_waits(api, context, namespace, is_awaited, with_offer=with_offer))
        except DrkitError as error:
            _log.info("cannot tell why the claims in %s wait: %s", namespace, error.message)
            return []

    def report() -> None:
        offer_at = time.monotonic() + _OFFER_SECONDS
        reported = set()

        while not ended.wait(REPORT_SECONDS):
            for line in explain(with_offer=time.monotonic() >= offer_at):
                if line not in reported and not ended.is_set():
                    reported.add(line)
                    context.reporter.note(line)

    threading.Thread(target=report, name="storage waits", daemon=True).start()
    try:
        yield
    except DrkitError as error:
        for line in explain(with_offer=True):
            error.add_hint(line)
        raise
    finally:
        ended.set()


def _explain_waits(
    api: KubeApi, context: RestoreContext, namespace: str, is_awaited: Callable[[Object], bool], *, with_offer: bool
) -> Iterator[str]:
    path = f"/api/v1/namespaces/{namespace}"

    for claim in filter(is_awaited, list_if_served(api, f"{path}/persistentvolumeclaims")):
        name = fields.qualified_name(claim)
        storage_class = fields.text(claim, "spec", "storageClassName")
        is_bound = bool(fields.text(claim, "spec", "volumeName"))

        if is_bound:
            pods = [pod for pod in list_if_served(api, f"{path}/pods") if _waits_for_mount(pod, claim)]
            if not pods:
                continue
            yield f"waiting for the mount of {name}: {_newest_event(api, path, pods)}"
        else:
            yield f"waiting for a volume of the class {storage_class} for {name}: {_newest_event(api, path, [claim])}"

        if with_offer and context.plan.mode.is_rebuild and storage_class:
            offer = offer_other_class(context.topology, context.plan.target, context.target, storage_class)
            next_step = "restore again from the start" if is_bound else "continue with --resume"
            yield f"if {storage_class} cannot work here, stop the restore; {offer}; then {next_step}"


def _waits_for_mount(pod: Object, claim: Object) -> bool:
    is_starting = fields.text(pod, "status", "phase") == "Pending" and bool(fields.text(pod, "spec", "nodeName"))
    return is_starting and fields.name(claim) in pod_claims(pod).values()


def _newest_event(api: KubeApi, namespace_path: str, subjects: list[Object]) -> str:
    """Return the message of the newest warning about these objects, or else of their newest event."""
    uids = {fields.text(subject, "metadata", "uid") for subject in subjects}
    all_events = list_if_served(api, f"{namespace_path}/events")
    events = [event for event in all_events if fields.text(event, "involvedObject", "uid") in uids]
    if not events:
        return "Kubernetes has reported no reason yet"

    newest = max(events, key=lambda event: (event.get("type") == "Warning", fields.text(event, "lastTimestamp")))
    return shorten(printable_name(fields.text(newest, "message")), _MAX_REASON_LENGTH)
