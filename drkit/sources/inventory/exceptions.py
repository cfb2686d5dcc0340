"""The exceptions to "everything is backed up": entries of ``drkit.yaml``, and annotations.

An annotation is read only from the namespace, the workloads and the claim of a volume. So it affects no other
namespace. The first of these rules that applies decides whether a volume is skipped:

1. An entry of ``volumes`` that names it protects it.
2. ``skip_volumes``.
3. ``drkit.dev/backup`` on the claim, or else on its workloads. Workloads skip a volume only if all of them do.
4. What Velero and K8up honor. Their users exclude the volume of a database because they dump it, so the dump stays.
5. ``drkit.dev/backup`` on the namespace.

Sources: velero.io/docs/main/file-system-backup, velero.io/docs/main/resource-filtering, and
docs.k8up.io/k8up/references/annotations.html.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.restorable import stores_on_nodes
from drkit.cluster.workloads.claims import HETZNER_DRIVER
from drkit.common.values import Ref
from drkit.config.model import Config
from drkit.config.volume_section import VolumeHooks, VolumeSelector, is_exclude_pattern
from drkit.sources.inventory.storage import Mount, annotations_of

BACKUP_ANNOTATION = "drkit.dev/backup"
SKIP = "skip"
_STOP = "stop"
_MODES = ("protect", _STOP, SKIP)

_EXCLUDE_ANNOTATION = "drkit.dev/exclude"
_BEFORE_ANNOTATION = "drkit.dev/before-backup"
_AFTER_ANNOTATION = "drkit.dev/after-backup"
_MAX_PATTERNS = 50
_MAX_LIST_LENGTH = 4096
"""A longer annotation is ignored. Each volume of a namespace would carry it into the descriptor."""

_VELERO_LABEL = "velero.io/exclude-from-backup"
_VELERO_ANNOTATION = "backup.velero.io/backup-volumes-excludes"
_K8UP_ANNOTATION = "k8up.io/backup"


@dataclass(frozen=True, kw_only=True)
class VolumeOwners:
    """The objects that may say something about one volume. A ``hostPath`` has no claim and no PersistentVolume."""

    ref: Ref
    namespace: Object
    mounts: Sequence[Mount]
    claim: Object = field(default_factory=dict)
    volume: Object = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class VolumeOptions:
    """What the exceptions mean for one volume."""

    skipped_by: str = ""
    """The setting or annotation that leaves its files out."""
    keeps_dumps: bool = True
    """Whether the databases in it are dumped."""
    is_named: bool = False
    """Whether an entry of ``volumes`` names it."""
    is_requested: bool = False
    """Whether such an entry or its own annotation asks for a backup that drkit would not make by itself."""
    vaults: Sequence[str] = ()
    exclude: Sequence[str] = ()
    hooks: VolumeHooks | None = None
    hooks_from: Ref | None = None
    """The workload whose annotations have the hooks."""
    stop: bool = False
    warnings: Sequence[str] = ()


def find_options(config: Config, owners: VolumeOwners) -> VolumeOptions:
    """Return the options of a volume. It gets the vaults and exclusions of all its entries, and the first hooks."""
    entries = [entry for entry in config.volumes if entry.selects(owners.ref)]
    is_named = any(entry.claim for entry in entries)
    own_mode = _own_mode(owners)
    mode = own_mode or mode_of(annotations_of(owners.namespace))

    if not is_named:
        if config.skips_volume(owners.ref):
            return VolumeOptions(skipped_by="skip_volumes", keeps_dumps=False)
        if mode == SKIP:
            return VolumeOptions(skipped_by=BACKUP_ANNOTATION, keeps_dumps=False)
        if not own_mode and (other_tool := _exclusion_of_other_tools(owners)):
            return VolumeOptions(skipped_by=other_tool)

    vaults = [vault for entry in entries for vault in entry.vaults or ()]
    patterns = [*(pattern for entry in entries for pattern in entry.exclude), *_annotated_patterns(owners)]

    hooks, hooks_from = _find_hooks(entries, owners.mounts)

    return VolumeOptions(
        is_named=is_named,
        is_requested=is_named or bool(own_mode),
        vaults=tuple(dict.fromkeys(vaults or config.default_data_vaults)),
        exclude=tuple(dict.fromkeys(filter(is_exclude_pattern, patterns))),
        hooks=hooks,
        hooks_from=hooks_from,
        stop=mode == _STOP or any(entry.stop for entry in entries),
        warnings=tuple(dict.fromkeys(_find_mistakes(owners))),
    )


def find_options_for_move(config: Config, owners: VolumeOwners) -> VolumeOptions:
    """Return options that leave no file out. A volume on a storage server stays skipped: it is mounted again."""
    options = find_options(config, owners)
    if not options.skipped_by:
        return replace(options, exclude=())

    driver = fields.text(owners.volume, "spec", "csi", "driver")
    has_foreign_driver = bool(driver) and driver != HETZNER_DRIVER and not stores_on_nodes(driver)
    if has_foreign_driver or fields.mapping(owners.volume, "spec", "nfs"):
        return options

    return VolumeOptions(keeps_dumps=options.keeps_dumps, vaults=tuple(config.default_data_vaults))


def mode_of(annotations: Mapping[str, str]) -> str:
    """Return the value of ``drkit.dev/backup``, or an empty string if it is missing or unknown."""
    mode = annotations.get(BACKUP_ANNOTATION, "")
    return mode if mode in _MODES else ""


def _own_mode(owners: VolumeOwners) -> str:
    """Return the mode of the claim, or else that of its workloads."""
    if mode := mode_of(annotations_of(owners.claim)):
        return mode

    modes = {mode_of(mount.annotations) for mount in owners.mounts}
    if modes == {SKIP}:
        return SKIP
    return next((mode for mode in (_STOP, "protect") if mode in modes), "")


def _exclusion_of_other_tools(owners: VolumeOwners) -> str:
    """Return the label or annotation with which Velero or K8up would leave the volume out, or an empty string."""
    if annotations_of(owners.claim).get(_K8UP_ANNOTATION, "").lower() == "false":
        return _K8UP_ANNOTATION

    if any(fields.labels(obj).get(_VELERO_LABEL) == "true" for obj in (owners.claim, owners.volume, owners.namespace)):
        return _VELERO_LABEL

    excluded_in_pods = [
        mount.volume["name"] in _split_list(mount.annotations.get(_VELERO_ANNOTATION, "")) for mount in owners.mounts
    ]
    return _VELERO_ANNOTATION if excluded_in_pods and all(excluded_in_pods) else ""


def _all_annotations(owners: VolumeOwners) -> Iterator[Mapping[str, str]]:
    yield annotations_of(owners.namespace)
    yield annotations_of(owners.claim)
    yield from (mount.annotations for mount in owners.mounts)


def _annotated_patterns(owners: VolumeOwners) -> list[str]:
    patterns: list[str] = []
    for written in _all_annotations(owners):
        patterns += _split_list(written.get(_EXCLUDE_ANNOTATION, ""))

    return list(dict.fromkeys(patterns))[:_MAX_PATTERNS]


def _find_hooks(entries: Sequence[VolumeSelector], mounts: Sequence[Mount]) -> tuple[VolumeHooks | None, Ref | None]:
    """Return the first hooks, and their workload if annotations have them.

    Only a workload can have them: the right to edit a claim is no right to run commands.
    """
    for entry in entries:
        if entry.hooks:
            return entry.hooks, None

    for mount in mounts:
        before = mount.annotations.get(_BEFORE_ANNOTATION, "")
        after = mount.annotations.get(_AFTER_ANNOTATION, "")
        if before or after:
            return VolumeHooks(before=before, after=after, container=mount.container), mount.workload

    return None, None


def _find_mistakes(owners: VolumeOwners) -> Iterator[str]:
    """Yield a warning for each annotation that has no effect. A mistake never leaves anything out."""
    for written in _all_annotations(owners):
        if BACKUP_ANNOTATION in written and not mode_of(written):
            yield f"{owners.ref}: ignoring the annotation {BACKUP_ANNOTATION}: expected one of {', '.join(_MODES)}"
        if len(written.get(_EXCLUDE_ANNOTATION, "")) > _MAX_LIST_LENGTH:
            yield f"{owners.ref}: ignoring the annotation {_EXCLUDE_ANNOTATION}: it is too long"

    if not all(map(is_exclude_pattern, _annotated_patterns(owners))):
        yield f"{owners.ref}: ignoring a pattern in {_EXCLUDE_ANNOTATION}: expected a name in the volume's root first"


def _split_list(text: str) -> list[str]:
    if len(text) > _MAX_LIST_LENGTH:
        return []

    items = (item.strip() for item in re.split(r"[,\n]", text))
    return [item for item in items if item]
