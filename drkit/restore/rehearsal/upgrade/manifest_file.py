"""Read and apply the file of ``drkit rehearse --apply``.

The file holds the Kubernetes objects of an upgrade, such as a new version of an operator. They are applied to a
rehearsal cluster, which is restored from a backup of production.

drkit parses the file itself, so that each object can be isolated from production before kubectl gets it. The parser
must therefore read YAML as kubectl would.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.constructor import SafeConstructor
from ruamel.yaml.error import MarkedYAMLError, YAMLError
from ruamel.yaml.resolver import VersionedResolver

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.nodes.base import Node
from drkit.common import process
from drkit.common.errors import UsageError

_APPLY_COMMAND = (
    "k3s",
    "kubectl",
    "apply",
    "--server-side",
    "--force-conflicts",
    "--field-manager=rehearsed-upgrade",
    "-f",
    "-",
)
_APPLY_SECONDS = 600.0


class _KubectlResolver(VersionedResolver):
    """kubectl reads YAML 1.1, in which 0644 is octal."""

    processing_version = (1, 1)


class _JsonConstructor(SafeConstructor):
    """Reads the types that JSON does not have as text, as kubectl does."""


for _tag in ("timestamp", "value", "binary"):
    _JsonConstructor.add_constructor(f"tag:yaml.org,2002:{_tag}", SafeConstructor.construct_yaml_str)


def read_manifests(file: Path) -> list[Object]:
    """Return the objects in a YAML or JSON file. A ``List`` is replaced by its items.

    Raises:
        UsageError: the file is unreadable or empty, or has something other than Kubernetes objects.
    """
    objects: list[Object] = []
    for document in _read_documents(file):
        if items := fields.items(document, "items"):
            objects.extend(items)
        else:
            objects.append(document)

    if not objects or not all(_is_object(obj) for obj in objects):
        raise UsageError(
            f"--apply {file}: expected Kubernetes objects with apiVersion, kind and metadata.name",
            "render a chart first: helm template",
        )

    return objects


def _read_documents(file: Path) -> list[Any]:
    """Return the file's YAML documents, without the empty ones."""
    loader = YAML(typ="safe", pure=True)
    loader.Resolver = _KubectlResolver
    loader.Constructor = _JsonConstructor

    try:
        return [document for document in loader.load_all(file.read_bytes()) if document]
    except OSError as error:
        raise UsageError(f"--apply {file}: {error.strerror}") from error
    except YAMLError as error:
        # The parser's own message quotes the file, which may contain Secrets.
        message = f"--apply {file}: invalid YAML"
        if isinstance(error, MarkedYAMLError) and error.problem_mark:
            message += f" in line {error.problem_mark.line + 1}"
        raise UsageError(message) from None


def _is_object(obj: Object) -> bool:
    """Return whether this is one Kubernetes object with a name.

    A list within a list does not count, because kubectl would apply its items without the rehearsal's isolation.
    """
    identity = (fields.text(obj, "apiVersion"), fields.text(obj, "kind"), fields.name(obj))
    return all(identity) and "items" not in obj


def apply_manifests(k3s_server: Node, objects: Sequence[Object]) -> str:
    """Apply objects with a k3s server's kubectl. Return what it has refused, or an empty string."""
    document = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
    result = k3s_server.run(_APPLY_COMMAND, stdin=document.encode(), deadline=_APPLY_SECONDS)
    return process.tail(result.stderr) if result.status else ""
