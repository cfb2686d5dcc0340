"""An AddOn of k3s as a manifest of the user's own, which k3s deploys in place of the one that it packages. Pure.

Rules are k3s's (docs.k3s.io/installation/packaged-components): a file ``NAME.yaml.skip`` beside ``NAME.yaml`` makes k3s
treat that manifest as if it were not there, and every other manifest in the directory is deployed as an AddOn of its
own name. So the objects of the packaged one go on being there, after a rebuild as well, and upgrades of k3s do not
change them any more.
"""

from __future__ import annotations

import hashlib
import json
import re
from typing import TYPE_CHECKING, Any, Final

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from drkit import bounded_yaml
from drkit.manifests.emit import emit
from drkit.manifests.strip import strip

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from drkit.cluster.kube import Object

PREFIX: Final = "drkit-"
_K3S: Final = "objectset.rio.cattle.io/"
"""Prefix of the labels and annotations that k3s adds whenever it deploys an object."""
_HEAD: Final = "# Written by drkit harden (own: true in drkit.yaml), patches {patches}, from {name}.yaml {packaged}."
_MARKS: Final = re.compile(rb"# Written by drkit harden .*, patches ([0-9a-f]{16}), from \S+ ([0-9a-f]{16})\.\n")
_DOCUMENTS: Final = re.compile(r"^---.*\n", re.MULTILINE)


def digest(content: bytes) -> str:
    """Return the first 16 hex digits of the SHA-256 hash."""
    return hashlib.sha256(content).hexdigest()[:16]


def of_patches(wished: Iterable[Object]) -> str:
    """Return a digest of the patches' contents."""
    return digest(json.dumps(list(wished), sort_keys=True).encode())


def marks(manifest: bytes) -> tuple[str, str]:
    """Return the digests of the patches and of the packaged manifest; empty strings without drkit's header."""
    match = _MARKS.match(manifest)
    return (match[1].decode(), match[2].decode()) if match else ("", "")


def manifest(name: str, packaged: bytes, patches: str, objects: Iterable[Object]) -> bytes:
    """Return the packaged manifest with the patched objects replaced by their live versions.

    Raises:
        ValueError: the packaged manifest is invalid or does not contain all the objects.
    """
    patched = {_identity(obj): obj for obj in objects}
    parts = [_HEAD.format(patches=patches, name=name, packaged=digest(packaged)) + "\n"]
    for part in _DOCUMENTS.split(packaged.decode()):
        live = patched.pop(_identity(_parsed(name, part)), None)
        parts.append(part if live is None else emit(_wish(live)))
    if patched:
        raise ValueError(f"{name}.yaml has no {', '.join(sorted(' '.join(key[1:]) for key in patched))}")
    return "---\n".join(parts).encode()


def _parsed(name: str, text: str) -> Mapping[str, Any]:
    try:
        document = bounded_yaml.load(text, YAML(typ="safe", pure=True))
    except YAMLError as error:
        raise ValueError(f"{name}.yaml is not a valid manifest: {error}") from error
    return document if isinstance(document, dict) else {}


def _identity(obj: Mapping[str, Any]) -> tuple[str, str, str, str]:
    metadata = obj.get("metadata")
    values: Mapping[str, Any] = metadata if isinstance(metadata, dict) else {}
    group = str(obj.get("apiVersion", "")).rpartition("/")[0]
    return group, str(obj.get("kind", "")), str(values.get("namespace", "")), str(values.get("name", ""))


def _wish(obj: Object) -> Object:
    """Strip fields that the cluster and k3s add. Keep the full spec, which has the DNS service's fixed address."""
    stripped = {**strip(obj), **({"spec": obj["spec"]} if "spec" in obj else {})}
    metadata = dict(stripped["metadata"])
    for key in ("annotations", "labels"):
        declared = {name: value for name, value in (metadata.get(key) or {}).items() if not name.startswith(_K3S)}
        metadata.pop(key, None)
        metadata |= {key: declared} if declared else {}
    return {**stripped, "metadata": metadata}
