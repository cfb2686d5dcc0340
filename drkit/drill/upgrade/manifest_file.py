"""The file of ``drkit rehearse --apply``."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

from ruamel.yaml import YAML
from ruamel.yaml.constructor import SafeConstructor
from ruamel.yaml.error import MarkedYAMLError, YAMLError
from ruamel.yaml.resolver import VersionedResolver

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.nodes.base import Node
from drkit.common import process
from drkit.common.errors import UsageError

_APPLY = (
    "k3s",
    "kubectl",
    "apply",
    "--server-side",
    "--force-conflicts",
    "--field-manager=rehearsed-upgrade",
    "-f",
    "-",
)
_SECONDS = 600.0


class _KubectlResolver(VersionedResolver):
    """kubectl reads YAML 1.1, in which 0644 is octal."""

    processing_version = (1, 1)


class _JsonConstructor(SafeConstructor):
    """Reads the types that JSON does not have as text, as kubectl does."""


for _tag in ("timestamp", "value", "binary"):
    _JsonConstructor.add_constructor(f"tag:yaml.org,2002:{_tag}", SafeConstructor.construct_yaml_str)


def read_manifests(file: Path) -> list[Object]:
    """Return the objects in a YAML or JSON file, or raise ``UsageError``."""
    loader = YAML(typ="safe", pure=True)
    loader.Resolver = _KubectlResolver
    loader.Constructor = _JsonConstructor
    try:
        documents = [document for document in loader.load_all(file.read_bytes()) if document]
    except OSError as error:
        raise UsageError(f"--apply {file}: {error.strerror}") from error
    except YAMLError as error:
        mark = error.problem_mark if isinstance(error, MarkedYAMLError) else None
        raise UsageError(f"--apply {file}: invalid YAML{f' in line {mark.line + 1}' if mark else ''}") from None
    objects = [obj for document in documents for obj in fields.items(document, "items") or [document]]
    if not objects or not all(map(_is_object, objects)):
        raise UsageError(
            f"--apply {file}: expected Kubernetes objects with apiVersion, kind and metadata.name",
            "render a chart first: helm template",
        )
    return objects


def _is_object(obj: Object) -> bool:
    """Refuse a list within a list, whose items kubectl would apply without the rehearsal's isolation."""
    return bool(fields.text(obj, "apiVersion") and fields.text(obj, "kind") and fields.name(obj) and "items" not in obj)


def apply_manifests(server: Node, objects: Sequence[Object]) -> str:
    """Apply objects with a server's kubectl. Return what it has refused, or an empty string."""
    document = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
    result = server.run(_APPLY, stdin=document.encode(), deadline=_SECONDS)
    return process.tail(result.stderr) if result.status else ""
