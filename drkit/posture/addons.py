"""Ownership of k3s AddOns (``own: true``): each server deploys drkit's manifest instead of the packaged one.

k3s ignores ``NAME.yaml`` if ``NAME.yaml.skip`` exists, and deploys every other manifest in the directory as an AddOn
(docs.k3s.io/installation/packaged-components). The objects therefore still exist after a restore, and k3s upgrades no
longer change them.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from drkit.cluster import k3s
from drkit.cluster.reach import reach
from drkit.config.patches import ObjectPatch
from drkit.errors import DrkitError, KubeRefused, SourceFailed
from drkit.posture import owned
from drkit.posture.drift import APPLIED, DRIFTED, KEPT, REFUSED, Found
from drkit.posture.wishes import wishes
from drkit.process import DeadlineExceeded
from drkit.sources import cluster as clusters

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from drkit.cluster.api import HttpApi
    from drkit.cluster.kube import Api
    from drkit.cluster.node import Node
    from drkit.config.model import Config
    from drkit.posture.wishes import Wish

MANIFESTS: Final = f"{k3s.DATA_DIRECTORY}/server/manifests"
_OWNER: Final = "objectset.rio.cattle.io/owner-name"
"""The annotation in which k3s records the AddOn of an object."""
_NAME: Final = re.compile(r"[a-z0-9](?:[a-z0-9-]*[a-z0-9])?\Z")
_MODE: Final = 0o600
_WHY: Final = b"Created by drkit harden: a patch in drkit.yaml sets own: true\n"


@dataclass(frozen=True)
class Addon:
    """An AddOn that patches own. ``name`` is the packaged manifest's file name without ``.yaml``."""

    name: str
    wished: tuple[Wish, ...]

    @property
    def number(self) -> int:
        """The index of the AddOn's first patch."""
        return self.wished[0].number

    @property
    def patches(self) -> str:
        return owned.of_patches(patch.obj for patch in self.wished)


def look(config: Config, api: HttpApi) -> tuple[Found, ...]:
    """Check each server's skip files and replacement manifests without changing them.

    Raises:
        ConfigurationError: the cluster does not serve the kind of a patch.
        KubeUnreachable: the API is unreachable.
    """
    nodes, owned_addons = _servers(config, api), addons(config, api)
    return (*skip_on(nodes, owned_addons, dry_run=True), *own_on(nodes, owned_addons, api, dry_run=True))


def skip(config: Config, api: HttpApi) -> tuple[Found, ...]:
    """Make every server skip the packaged manifests of owned AddOns. Idempotent; raises like ``check_addons``."""
    return tuple(skip_on(_servers(config, api), addons(config, api), dry_run=False))


def own(config: Config, api: HttpApi) -> tuple[Found, ...]:
    """Install the replacement manifests after the patches are applied. Idempotent; raises like ``check_addons``."""
    return tuple(own_on(_servers(config, api), addons(config, api), api, dry_run=False))


def _servers(config: Config, api: HttpApi) -> list[Node]:
    if not any(isinstance(patch, ObjectPatch) and patch.own for patch in config.patches):
        return []
    servers = [machine for machine in clusters.machines_of(config.cluster, api) if machine.is_server]
    return [reach(server.name, server.address, config.cluster.ssh) for server in servers]


def addons(config: Config, api: Api) -> tuple[Addon, ...]:
    """Return the AddOns that patches own. Raises like ``check_addons``."""
    by_name: dict[str, Addon] = {}
    for patch in wishes(config.patches, api.discover().resources):
        if patch.own:
            name = _addon_of(patch, api)
            addon = by_name.get(name, Addon(name, ()))
            by_name[name] = replace(addon, wished=(*addon.wished, patch))
    return tuple(by_name.values())


def _addon_of(wish: Wish, api: Api) -> str:
    name: str = wish.obj["metadata"]["name"]
    with suppress(KubeRefused):  # applying the patch reports a missing object
        name = (api.get(wish.path)["metadata"].get("annotations") or {}).get(_OWNER) or name
    return name.removeprefix(owned.PREFIX)


def skip_on(
    nodes: Sequence[Node], found: Iterable[Addon], *, dry_run: bool, directory: str = MANIFESTS
) -> Iterator[Found]:
    """Create missing ``.skip`` files, and yield a result for each AddOn and server."""

    def ensure(node: Node, addon: Addon) -> Found:
        manifest = f"{directory}/{addon.name}.yaml"
        result = Found(addon.number, f"{addon.name}.yaml.skip on {node.name}", DRIFTED if dry_run else APPLIED)
        if node.read(f"{manifest}.skip") is not None:
            return replace(result, state=KEPT)
        _packaged(node, manifest)
        if not dry_run:
            node.write(f"{manifest}.skip", _WHY, mode=_MODE)
        return result

    for addon in found:
        yield from (_told(ensure, node, addon, f"{addon.name}.yaml.skip") for node in nodes)


def own_on(
    nodes: Sequence[Node], found: Iterable[Addon], api: Api, *, dry_run: bool, directory: str = MANIFESTS
) -> Iterator[Found]:
    """Write outdated replacement manifests from the live objects, and yield a result for each AddOn and server."""

    def ensure(node: Node, addon: Addon) -> Found:
        path, manifest = f"{directory}/{owned.PREFIX}{addon.name}.yaml", f"{directory}/{addon.name}.yaml"
        result = Found(addon.number, f"{owned.PREFIX}{addon.name}.yaml on {node.name}", DRIFTED if dry_run else APPLIED)
        packaged = _packaged(node, manifest)
        patches, base = owned.marks(node.read(path) or b"")
        if patches == addon.patches:
            note = f"the packaged {addon.name}.yaml has changed: to adopt it, remove {path} and run drkit harden"
            return replace(result, state=KEPT, note="" if base == owned.digest(packaged) else note)
        if not dry_run:
            objects = [api.get(patch.path) for patch in addon.wished]
            node.write(path, owned.manifest(addon.name, packaged, addon.patches, objects), mode=_MODE)
        return result

    for addon in found:
        yield from (_told(ensure, node, addon, f"{owned.PREFIX}{addon.name}.yaml") for node in nodes)


def _packaged(node: Node, manifest: str) -> bytes:
    content = node.read(manifest)
    if content is None:
        raise SourceFailed(f"{manifest} not found: own: true only applies to manifests that k3s packages")
    return content


def _told(see: Callable[[Node, Addon], Found], node: Node, addon: Addon, file: str) -> Found:
    """Run an action for one file, and turn errors into a ``refused`` result."""
    subject = f"{file} on {node.name}"
    if not _NAME.match(addon.name):  # the name may come from the API and becomes a path
        return Found(addon.number, subject, REFUSED, why="invalid AddOn name")
    try:
        return see(node, addon)
    except (DrkitError, DeadlineExceeded, ValueError) as error:
        return Found(addon.number, subject, REFUSED, why=str(error))
