"""The namespaces of rehearsals in a cluster that lives: made, and removed when their time is over."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.cluster import fields
from drkit.cluster.kube import get_if_there
from drkit.errors import TargetNotEmpty
from drkit.providers.port import REMOVED, Thing
from drkit.restore import quarantine

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping
    from datetime import datetime

    from drkit.cluster.kube import Api

_NAMESPACES = "/api/v1/namespaces"


def make_namespaces(api: Api, names: Iterable[str], labels: Mapping[str, str]) -> None:
    """Create a rehearsal's namespaces, reusing those of an earlier attempt.

    Raises:
        TargetNotEmpty: a namespace exists and was not created by this rehearsal.
    """
    for name in names:
        path = f"{_NAMESPACES}/{name}"
        existing = get_if_there(api, path)
        if (
            existing is not None
            and fields.text(existing, "metadata", "labels", quarantine.RESTORE) != labels[quarantine.RESTORE]
        ):
            raise TargetNotEmpty(
                f"namespace {name} exists and was not created by this rehearsal", "choose another name: --namespace OLD=NEW"
            )
        obj = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": dict(labels)}}
        api.apply(path, obj, dry_run=False)


def reap_namespaces(api: Api, now: datetime) -> Iterator[Thing]:
    """Delete the expired rehearsal namespaces with all their contents."""
    namespaces = [namespace for page in api.pages(_NAMESPACES, selector=quarantine.RESTORE) for namespace in page["items"]]
    for namespace in quarantine.outlived(namespaces, now):
        name = namespace["metadata"]["name"]
        # The uid protects a newer namespace with the same name.
        if api.delete(f"{_NAMESPACES}/{name}", uid=namespace["metadata"]["uid"]):
            yield Thing("namespace", name, REMOVED)
