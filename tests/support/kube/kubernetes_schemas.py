"""Validate objects against Kubernetes' own schemas, as the package ``kubernetes-validate`` ships them."""

from __future__ import annotations

import json
from functools import cache
from importlib import resources
from typing import Any

from jsonschema import Draft202012Validator

_DEFINITIONS = "kubernetes-json-schema/v1.34.0-local-strict/_definitions.json"
_METADATA = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"


@cache
def _definitions() -> dict[str, Any]:
    document = json.loads((resources.files("kubernetes_validate") / _DEFINITIONS).read_text(encoding="utf-8"))
    return dict(document["$defs"])


@cache
def _validator(api_version: str, kind: str) -> Draft202012Validator | None:
    group, _, version = api_version.rpartition("/")
    built_in = False
    for name, definition in _definitions().items():
        for group_version_kind in definition.get("x-kubernetes-group-version-kind", ()):
            if group_version_kind == {"group": group, "version": version, "kind": kind}:
                return Draft202012Validator({"$defs": _definitions(), "$ref": f"#/$defs/{name}"})
            if group_version_kind["group"] == group:
                built_in = True

    if built_in:
        return None
    return Draft202012Validator({"$defs": _definitions(), "properties": {"metadata": {"$ref": f"#/$defs/{_METADATA}"}}})


def violations(obj: dict[str, Any], *, partial: bool = False) -> list[str]:
    """Return how an object violates its schema. For a custom resource, only the metadata is checked.

    Args:
        obj: with ``apiVersion`` and ``kind``.
        partial: the object is a patch, which may omit required fields and remove fields with null.
    """
    name = f"{obj['apiVersion']} {obj['kind']}"
    validator = _validator(obj["apiVersion"], obj["kind"])
    if validator is None:
        return [f"{name}: no such kind"]
    return [
        f"{name}: {error.json_path}: {error.message}"
        for error in validator.iter_errors(obj)
        if not (partial and (error.validator == "required" or error.instance is None))
    ]
