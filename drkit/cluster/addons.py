"""Ownership of k3s AddOns (``own: true``): each server deploys drkit's manifest instead of the packaged one.

k3s ignores ``NAME.yaml`` if ``NAME.yaml.skip`` exists, and deploys every other manifest in the directory as an AddOn
(docs.k3s.io/installation/packaged-components). The objects therefore still exist after a restore, and k3s upgrades no
longer change them.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from drkit.cluster.declared_patches import (
    APPLIED,
    DRIFTED,
    REFUSED,
    UNCHANGED,
    PatchResult,
    ResolvedPatch,
    resolve_patches,
)
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object
from drkit.cluster.kube.restorable import strip_generated_fields
from drkit.cluster.nodes import inventory
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import connect_node
from drkit.cluster.nodes.k3s_settings import read_k3s_settings
from drkit.common import safe_yaml
from drkit.common.errors import DrkitError, KubeRefused, SourceFailed
from drkit.common.process import DeadlineExceeded
from drkit.common.yaml_writer import dump_yaml
from drkit.config.model import Config
from drkit.config.patch_section import ObjectPatch

if TYPE_CHECKING:
    from drkit.cluster.kube.client import HttpApi


_OWNER_ANNOTATION: Final = "objectset.rio.cattle.io/owner-name"
"""The annotation in which k3s records the AddOn of an object."""
_VALID_NAME: Final = re.compile(r"[a-z0-9](?:[a-z0-9-]*[a-z0-9])?\Z")
_MODE: Final = 0o600
_SKIP_FILE_CONTENT: Final = b"Created by drkit harden: a patch in drkit.yaml sets own: true\n"

OWNED_MANIFEST_PREFIX: Final = "drkit-"
_K3S_METADATA_PREFIX: Final = "objectset.rio.cattle.io/"
"""Prefix of the labels and annotations that k3s adds whenever it deploys an object."""
_HEADER: Final = "# Written by drkit harden (own: true in drkit.yaml), patches {patches}, from {name}.yaml {packaged}."
_HEADER_PATTERN: Final = re.compile(
    rb"# Written by drkit harden .*, patches ([0-9a-f]{16}), from \S+ ([0-9a-f]{16})\.\n"
)
_DOCUMENT_SEPARATOR: Final = re.compile(r"^---.*\n", re.MULTILINE)


@dataclass(frozen=True)
class OwnedAddon:
    """An AddOn that patches own. ``name`` is the packaged manifest's file name without ``.yaml``."""

    name: str
    resolved_patches: tuple[ResolvedPatch, ...]

    @property
    def number(self) -> int:
        """The index of the AddOn's first patch."""
        return self.resolved_patches[0].number

    @property
    def patches_digest(self) -> str:
        return digest_patches(patch.obj for patch in self.resolved_patches)


def check_addons(config: Config, api: HttpApi) -> tuple[PatchResult, ...]:
    """Check each server's skip files and replacement manifests without changing them.

    Raises:
        ConfigurationError: the cluster does not serve the kind of a patch.
        KubeUnreachable: the API is unreachable.
    """
    nodes = _connect_servers(config, api)
    owned_addons = find_owned_addons(config, api)
    return (
        *ensure_skip_files(nodes, owned_addons, dry_run=True),
        *ensure_manifests(nodes, owned_addons, api, dry_run=True),
    )


def skip_packaged_addons(config: Config, api: HttpApi) -> tuple[PatchResult, ...]:
    """Make every server skip the packaged manifests of owned AddOns. Idempotent; raises like ``check_addons``."""
    return tuple(ensure_skip_files(_connect_servers(config, api), find_owned_addons(config, api), dry_run=False))


def install_owned_addons(config: Config, api: HttpApi) -> tuple[PatchResult, ...]:
    """Install the replacement manifests after the patches are applied. Idempotent; raises like ``check_addons``."""
    return tuple(ensure_manifests(_connect_servers(config, api), find_owned_addons(config, api), api, dry_run=False))


def _connect_servers(config: Config, api: HttpApi) -> list[Node]:
    if not any(isinstance(patch, ObjectPatch) and patch.own for patch in config.all_patches):
        return []
    servers = [machine for machine in inventory.cluster_machines(config.cluster, api) if machine.is_server]
    return [connect_node(server.name, server.address, config.cluster.ssh) for server in servers]


def find_owned_addons(config: Config, api: KubeApi) -> tuple[OwnedAddon, ...]:
    """Return the AddOns that patches own. Raises like ``check_addons``."""
    by_name: dict[str, OwnedAddon] = {}
    for patch in resolve_patches(config.all_patches, api.discover().resources):
        if patch.own:
            name = _addon_name(patch, api)
            addon = by_name.get(name, OwnedAddon(name, ()))
            by_name[name] = replace(addon, resolved_patches=(*addon.resolved_patches, patch))
    return tuple(by_name.values())


def _addon_name(patch: ResolvedPatch, api: KubeApi) -> str:
    name: str = patch.obj["metadata"]["name"]
    with suppress(KubeRefused):  # applying the patch reports a missing object
        name = (api.get(patch.path)["metadata"].get("annotations") or {}).get(_OWNER_ANNOTATION) or name
    return name.removeprefix(OWNED_MANIFEST_PREFIX)


def ensure_skip_files(
    nodes: Sequence[Node], owned_addons: Iterable[OwnedAddon], *, dry_run: bool
) -> Iterator[PatchResult]:
    """Create missing ``.skip`` files, and yield a result for each AddOn and server."""

    def ensure(node: Node, addon: OwnedAddon, directory: str) -> PatchResult:
        manifest = f"{directory}/{addon.name}.yaml"
        result = PatchResult(addon.number, f"{addon.name}.yaml.skip on {node.name}", DRIFTED if dry_run else APPLIED)
        if node.read(f"{manifest}.skip") is not None:
            return replace(result, state=UNCHANGED)
        _read_packaged(node, manifest)
        if not dry_run:
            node.write(f"{manifest}.skip", _SKIP_FILE_CONTENT, mode=_MODE)
        return result

    for addon in owned_addons:
        yield from (_run_on_server(ensure, node, addon, f"{addon.name}.yaml.skip") for node in nodes)


def ensure_manifests(
    nodes: Sequence[Node], owned_addons: Iterable[OwnedAddon], api: KubeApi, *, dry_run: bool
) -> Iterator[PatchResult]:
    """Write outdated replacement manifests from the live objects, and yield a result for each AddOn and server."""

    def ensure(node: Node, addon: OwnedAddon, directory: str) -> PatchResult:
        path = f"{directory}/{OWNED_MANIFEST_PREFIX}{addon.name}.yaml"
        manifest = f"{directory}/{addon.name}.yaml"
        result = PatchResult(
            addon.number, f"{OWNED_MANIFEST_PREFIX}{addon.name}.yaml on {node.name}", DRIFTED if dry_run else APPLIED
        )
        packaged = _read_packaged(node, manifest)
        patches, base = parse_header(node.read(path) or b"")
        if patches == addon.patches_digest:
            note = f"the packaged {addon.name}.yaml has changed: to adopt it, remove {path} and run drkit harden"
            return replace(result, state=UNCHANGED, note="" if base == short_digest(packaged) else note)
        if not dry_run:
            objects = [api.get(patch.path) for patch in addon.resolved_patches]
            node.write(path, build_manifest(addon.name, packaged, addon.patches_digest, objects), mode=_MODE)
        return result

    for addon in owned_addons:
        yield from (_run_on_server(ensure, node, addon, f"{OWNED_MANIFEST_PREFIX}{addon.name}.yaml") for node in nodes)


def _read_packaged(node: Node, manifest: str) -> bytes:
    content = node.read(manifest)
    if content is None:
        raise SourceFailed(f"{manifest} not found: own: true only applies to manifests that k3s packages")
    return content


def _run_on_server(
    action: Callable[[Node, OwnedAddon, str], PatchResult], node: Node, addon: OwnedAddon, file: str
) -> PatchResult:
    """Run an action for one file, and turn errors into a ``refused`` result."""
    subject = f"{file} on {node.name}"
    if not _VALID_NAME.match(addon.name):  # the name may come from the API and becomes a path
        return PatchResult(addon.number, subject, REFUSED, reason="invalid AddOn name")
    try:
        return action(node, addon, f"{read_k3s_settings(node).server_directory}/manifests")
    except (DrkitError, DeadlineExceeded, ValueError) as error:
        return PatchResult(addon.number, subject, REFUSED, reason=str(error))


def short_digest(content: bytes) -> str:
    """Return the first 16 hex digits of the SHA-256 hash."""
    return hashlib.sha256(content).hexdigest()[:16]


def digest_patches(patches: Iterable[Object]) -> str:
    """Return a digest of the patches' contents."""
    return short_digest(json.dumps(list(patches), sort_keys=True).encode())


def parse_header(manifest: bytes) -> tuple[str, str]:
    """Return the digests of the patches and of the packaged manifest; empty strings without drkit's header."""
    match = _HEADER_PATTERN.match(manifest)
    return (match[1].decode(), match[2].decode()) if match else ("", "")


def build_manifest(name: str, packaged: bytes, patches_digest: str, objects: Iterable[Object]) -> bytes:
    """Return the packaged manifest with the patched objects replaced by their live versions.

    Raises:
        ValueError: the packaged manifest is invalid or does not contain all the objects.
    """
    patched = {_identity(obj): obj for obj in objects}
    parts = [_HEADER.format(patches=patches_digest, name=name, packaged=short_digest(packaged)) + "\n"]
    for part in _DOCUMENT_SEPARATOR.split(packaged.decode()):
        live = patched.pop(_identity(_parse_document(name, part)), None)
        parts.append(part if live is None else dump_yaml(_desired_state(live)))
    if patched:
        raise ValueError(f"{name}.yaml has no {', '.join(sorted(' '.join(key[1:]) for key in patched))}")
    return "---\n".join(parts).encode()


def _parse_document(name: str, text: str) -> Mapping[str, Any]:
    try:
        document = safe_yaml.load(text, YAML(typ="safe", pure=True))
    except YAMLError as error:
        raise ValueError(f"{name}.yaml is not a valid manifest: {type(error).__name__}") from None
    return document if isinstance(document, dict) else {}


def _identity(obj: Mapping[str, Any]) -> tuple[str, str, str, str]:
    metadata = fields.mapping(obj, "metadata")
    group = fields.api_group(obj)
    return group, str(obj.get("kind", "")), str(metadata.get("namespace", "")), str(metadata.get("name", ""))


def _desired_state(obj: Object) -> Object:
    """Strip fields that the cluster and k3s add. Keep the full spec, which has the DNS service's fixed address."""
    stripped = {**strip_generated_fields(obj), **({"spec": obj["spec"]} if "spec" in obj else {})}
    metadata = dict(stripped["metadata"])
    for key in ("annotations", "labels"):
        declared = {
            name: value
            for name, value in (metadata.get(key) or {}).items()
            if not name.startswith(_K3S_METADATA_PREFIX)
        }
        metadata.pop(key, None)
        metadata |= {key: declared} if declared else {}
    return {**stripped, "metadata": metadata}
