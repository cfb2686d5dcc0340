"""Checks of Hetzner resources: API tokens, restore targets, server availability and Storage Boxes."""

from __future__ import annotations

import threading
from functools import partial
from typing import TYPE_CHECKING, Any

from drkit.checks.result import Look, Seen
from drkit.config import secrets
from drkit.errors import ConfigurationError, DrkitError, NoRepository, PreflightFailed
from drkit.observe.progress import PlainReporter
from drkit.points import catalogue, signing
from drkit.providers import find
from drkit.providers.hcloud import preflight, storage_box
from drkit.providers.hcloud.api import Api, understood
from drkit.providers.wanted import CONTROL_PLANE, wanted
from drkit.restore import sealed
from drkit.restore.rebuild_choices import take_over
from drkit.topology import hetzner
from drkit.vault.configured import vaults

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.config.model import Config, Target, VaultConfig

_SECONDS = 300.0


class _NewestTopology:
    """The newest backed-up topology, read once and shared by all targets."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._lock = threading.Lock()
        self._result: tuple[dict[str, Any], list[str]] | None = None

    def get(self) -> tuple[dict[str, Any], list[str]]:
        """Return the topology, which is empty if there is none, and warnings."""
        with self._lock:
            try:
                self._result = self._result or (self._read(), [])
            except NoRepository:
                self._result = {}, []
            except DrkitError as error:
                self._result = {}, [f"cannot read the newest topology: {error.message}"]
            return self._result

    def _read(self) -> dict[str, Any]:
        opened, verifier = vaults(self._config), signing.verifier(self._config)
        listing = catalogue.read(self._config.cluster.name, opened, verifier)
        for point in listing.points:
            for source in point.whole_sources:
                if source.name == sealed.TOPOLOGY:
                    return sealed.topology(opened, source)
        if listing.problems:
            raise listing.problems[0]
        return {}


def offers(config: Config) -> list[Look]:
    """Return a check for each Hetzner target: its types, images and locations can still be ordered."""
    if config.drills.in_lab and hetzner.is_hetzners_own():
        return []  # a lab's token is for the stand-in
    topology = _NewestTopology(config)
    return [
        Look(
            f"servers for target {name}", partial(_offers, config, name, topology), _SECONDS, PreflightFailed.exit_code
        )
        for name, target in config.clusters.items()
        if target.provider == "hetzner"
    ]


def _offers(config: Config, name: str, topology: _NewestTopology) -> Seen:
    document, warnings = topology.get()
    target, section = config.clusters[name], f"clusters.{name}"
    if not document and not target.servers:
        target = target.model_copy(update={"servers": ["server"]})
    try:
        desired = wanted(document, target, "check", (), section=section, stands_for=_predecessors(document, target))
    except ConfigurationError as error:
        if document:
            raise
        reason = "; ".join(warnings) or "there is no backup of the topology yet"
        return Seen(f"{reason}; {error.message}", skipped=not warnings, warning=bool(warnings))
    api = Api(find.hetzner_token(config, name), hetzner.endpoint(), PlainReporter(), patience=0)
    with understood():
        warnings = [*warnings, *preflight.warnings(api, desired)]
    if warnings:
        hint = f"review server_type, image, location and alternatives of {section}"
        return Seen("\n".join(warnings), warning=True, hint=hint)
    orders = {f"{server.server_type} with {server.image} in {server.location}" for server in desired.servers}
    return Seen(f"can be ordered: {', '.join(sorted(orders))}")


def _predecessors(topology: dict[str, Any], target: Target) -> dict[str, str]:
    """Return the old node that each machine of the target replaces, as a restore pairs them."""
    pairs: dict[str, str] = {}
    for machines, is_server in ((target.servers, True), (target.agents, False)):
        old = [node["name"] for node in topology.get("nodes", ()) if (CONTROL_PLANE in node["labels"]) == is_server]
        if machines and old:
            pairs.update(
                take_over([machine if isinstance(machine, str) else machine.name for machine in machines], old)
            )
    return pairs


def storage_boxes(config: Config) -> list[Look]:
    """Return a check for each vault on a Storage Box: fill level, snapshot plan, delete protection, access."""
    return [
        Look(f"Storage Box of vault {name}", partial(_storage_box, config, name), warns=True)
        for name in storage_box.vault_names(config)
    ]


def _storage_box(config: Config, name: str) -> Seen:
    found = storage_box.of_vault(config, name)
    if found is None:
        hint = f"set vaults.{name}.storage_box.token to a read-only token of the Storage Box's project"
        return Seen("no token shows its fill level and snapshot plan", skipped=True, hint=hint)
    api, box = found
    vault = config.vaults[name]
    access = storage_box.access_settings(api, box, vault.url)
    problems = dict([*_box_problems(box), *_access_problems(access), *_token_problems(config, vault)])
    summary = [f"{box.name}: {box.fill_level}", *problems]
    if access and not access["reachable_externally"]:
        summary.append("external reachability is off: a restore must run inside Hetzner's network")
    return Seen("; ".join(summary), warning=bool(problems), hint="; ".join(problems.values()))


def _box_problems(box: storage_box.StorageBox) -> Iterator[tuple[str, str]]:
    if not box.has_snapshot_plan:
        yield (
            "no snapshot plan: snapshots are the copy that a stolen SSH key cannot delete",
            f"hcloud storage-box enable-snapshot-plan --max-snapshots 10 --hour 2 --minute 0 {box.id}",
        )
    if not box.delete_protection:
        yield "no delete protection", f"hcloud storage-box enable-protection {box.id} delete"
    if box.nearly_full:
        yield "nearly full", storage_box.FULL_HINT
    if box.status != "active":
        yield f"its status is {box.status}", "see the Hetzner Console"


def _access_problems(access: dict[str, bool] | None) -> Iterator[tuple[str, str]]:
    if access is None:
        yield "the sub-account does not exist", "check the user in the vault's url"
    elif not access["ssh_enabled"]:
        yield "SSH is disabled for the account", "enable SSH support in the Hetzner Console"
    elif access.get("readonly"):
        yield "the sub-account is read-only", "allow writing in the Hetzner Console"


def _token_problems(config: Config, vault: VaultConfig) -> Iterator[tuple[str, str]]:
    # Only a machine that makes backups has the private signing key.
    if vault.storage_box.prune_token is None or signing.existing_signer(config) is None:
        return
    try:
        secrets.fetch(vault.storage_box.prune_token, "prune_token")
    except ConfigurationError:
        return
    yield (
        "this backup machine can read prune_token, which can delete the Storage Box and its snapshots",
        "keep prune_token only on a separate machine that prunes, or remove it and rely on the snapshot plan",
    )
