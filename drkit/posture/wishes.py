"""Checking and applying the patches declared in drkit.yaml, using server-side apply."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.config.patches import ChartPatch
from drkit.errors import ConfigurationError
from drkit.manifests.emit import emit

if TYPE_CHECKING:
    from collections.abc import Iterable

    from drkit.cluster.kube import Object, Resource
    from drkit.config.patches import ObjectPatch


@dataclass(frozen=True)
class Wish:
    """A declared patch with the API path of its object.

    Attributes:
        number: zero-based index under ``patches``.
        obj: the desired fields.
        create: whether to create a missing object.
        take_over: whether to take fields from other field managers.
        own: whether to stop k3s from managing the object.
    """

    number: int
    kind: Resource
    path: str
    obj: Object
    create: bool
    take_over: bool
    own: bool

    def __str__(self) -> str:
        metadata = self.obj["metadata"]
        namespace = metadata.get("namespace")
        return f"{self.kind.kind} {f'{namespace}/' if namespace else ''}{metadata['name']}"


def wishes(patches: Iterable[ObjectPatch | ChartPatch], served: Iterable[Resource]) -> tuple[Wish, ...]:
    """Resolve declared patches against the resources that the API serves.

    Raises:
        ConfigurationError: the cluster does not serve the kind of a patch.
    """
    kinds = {(resource.group, resource.kind): resource for resource in served}
    return tuple(_wish(number, patch, kinds) for number, patch in enumerate(patches))


def _wish(number: int, patch: ObjectPatch | ChartPatch, kinds: dict[tuple[str, str], Resource]) -> Wish:
    obj = _chart_config(patch) if isinstance(patch, ChartPatch) else patch.wished
    kind = kinds.get((obj["apiVersion"].rpartition("/")[0], obj["kind"]))
    if kind is None:
        raise ConfigurationError(
            f"patches[{number}]: the cluster does not serve {obj['kind']} in {obj['apiVersion']}",
            "check kubectl api-resources; for a custom resource, install its operator first",
        )
    try:
        path = kind.object_path(obj["metadata"].get("namespace") or "", obj["metadata"]["name"])
    except ValueError as error:
        expected = "expected metadata.namespace" if kind.namespaced else "expected no metadata.namespace"
        raise ConfigurationError(f"patches[{number}]: {kind.kind} {obj['metadata']['name']}: {expected}") from error
    if isinstance(patch, ChartPatch):
        return Wish(number, kind, path, obj, create=True, take_over=patch.take_over, own=False)
    return Wish(number, kind, path, obj, create=patch.create, take_over=patch.take_over, own=patch.own)


def _chart_config(patch: ChartPatch) -> Object:
    """Build a HelmChartConfig, which holds values as text and shares the chart's namespace (docs.k3s.io/helm)."""
    return {
        "apiVersion": "helm.cattle.io/v1",
        "kind": "HelmChartConfig",
        "metadata": {"name": patch.chart, "namespace": patch.namespace},
        "spec": {"valuesContent": emit(patch.values)},
    }
