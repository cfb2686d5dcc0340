"""The Secrets of the chart: copies of the keys on this machine, in groups, so that a pod mounts only what it needs."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from drkit.cluster import host_keys
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import DRKIT_LABELS, Object, get_if_exists
from drkit.cluster.kube.restore_record import query_restore_id
from drkit.cluster.nodes.inventory import cluster_machines, etcd_machines, ssh_address
from drkit.cluster.views.nodes import NodeView
from drkit.common.certificate_authorities import private_authorities
from drkit.common.errors import ConfigurationError, PreflightFailed
from drkit.common.values import Value, to_document
from drkit.config.in_pod import (
    AUTHORITIES_KEY,
    BUNDLE_KEY,
    DATABASES_SIGNING_KEY,
    SETUP_KEY,
    PodSetup,
    database_vaults,
    secret_key,
)
from drkit.config.loader import load_config
from drkit.config.model import Config
from drkit.config.references import KeyPath, find_secret_references
from drkit.config.sections import Server
from drkit.drill.scenario_files import DIRECTORY as SCENARIO_DIRECTORY
from drkit.escrow.collect_keys import SIGNING_KEY, read_reference
from drkit.escrow.export_bundle import read_exported_bundle
from drkit.service.in_cluster.chart_release import SERVICE, ChartRelease, chart_settings
from drkit.service.in_cluster.published_escrow import ESCROW_KEY, publish_escrow
from drkit.service.status.escrow import read_escrow_facts
from drkit.setup.chart.values import require_usable_in_pods
from drkit.sources.kinds import database_kinds
from drkit.vault.points import signing

GROUPS = ("setup", "databases", "cluster", "signing", "nodes", "provider", "prune", "service", "copies")
"""The names of the Secrets, after their prefix. ``cronjobs/README.md`` says which pod mounts which."""
_GROUP_BY_SECTION = {
    "cluster": "nodes",
    "copies": "copies",
    "databases": "databases",
    "drills": "provider",
    "notify": "service",
    "targets": "provider",
    SIGNING_KEY: "signing",
}
_SCENARIOS = "drkit-scenarios"
_RESTRICTED = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}

SecretGroups = dict[str, dict[str, bytes]]


class _StoredSetup(Value):
    """The part of ``PodSetup`` that is read back. Another version of drkit may have written the rest."""

    restore: str


def update_secrets(file: Path) -> bool:
    """Create or update the namespace and the Secrets. Restart the Deployment's pod and return True if they changed.

    Raises:
        PreflightFailed: no escrow bundle was exported, or the cluster is a restored one that is not adopted.
        ConfigurationError: a key cannot be read, or a pod could not use it.
        SourceFailed: the API does not respond, or denies the access.
    """
    config = load_config(file)
    release = ChartRelease.of(config)
    prefix = chart_settings(config).secret_prefix
    paths = {group: release.path("secrets", f"{prefix}-{group}") for group in ("setup", "databases")}
    stored = {group: fields.strings(get_if_exists(release.api, path), "data") for group, path in paths.items()}
    restore = query_restore_id(release.api)
    stored_setup = base64.b64decode(stored["setup"].get(SETUP_KEY, ""))
    if (
        restore != config.cluster.restored_by
        and stored_setup
        and _StoredSetup.model_validate_json(stored_setup).restore != restore
    ):
        # New Secrets would start its pods.
        raise PreflightFailed(f"restore {restore} has built this cluster, and it is not adopted", "drkit adopt")
    delegated = base64.b64decode(stored["databases"].get(DATABASES_SIGNING_KEY, ""))
    machines = (*cluster_machines(config.cluster, release.api), *etcd_machines(config.cluster))
    groups = collect_secrets(file, machines, restore, delegated)

    namespace = _manifest("Namespace", release.namespace, labels=_RESTRICTED)
    release.api.apply(f"/api/v1/namespaces/{release.namespace}", namespace, dry_run=False)
    changed = False
    for group, keys in groups.items():
        data = {key: base64.b64encode(content).decode() for key, content in keys.items()}
        changed |= _write(release, "Secret", f"{prefix}-{group}", data)
    if (scenarios := file.resolve().parent / SCENARIO_DIRECTORY).is_dir():  # an escrow bundle does not have them
        texts = {path.name: path.read_text(encoding="utf-8") for path in scenarios.glob("[!.]*.yaml")}
        changed |= _write(release, "ConfigMap", _SCENARIOS, texts)
    for pod in release.pods(SERVICE) if changed else ():  # a kubelet takes a minute to update the mounted files
        release.api.delete(release.path("pods", pod.name))
    return changed


def collect_secrets(file: Path, nodes: Sequence[NodeView], restore: str, delegated: bytes = b"") -> SecretGroups:
    """Return the keys of each Secret.

    Args:
        restore: the restore that has built the cluster.
        delegated: the signing key of the database backups, which is kept while its issuer is the signing key.
    """
    config = load_config(file)
    require_usable_in_pods(config)
    escrow = read_escrow_facts(config, file)
    signer = signing.existing_signer(config)
    if escrow.exported_at is None or signer is None:
        raise PreflightFailed("drkit dies with the cluster, so it needs an exported escrow bundle", "drkit init")
    groups: SecretGroups = {group: {} for group in GROUPS}
    for path, content in _read_keys(config, nodes):
        groups[_group_of(config, path)][secret_key(config, path)] = content
    setup = _describe_cluster(config, nodes, restore)
    tracked = {key: content for keys in groups.values() for key, content in keys.items()}
    groups["service"][ESCROW_KEY] = _as_json(publish_escrow(escrow, file, setup, tracked))
    if config.copies:
        groups["copies"][BUNDLE_KEY] = read_exported_bundle(config, file)
    trusted = "".join(f"{key}\n" for key in sorted(signing.load_verifier(config).keys))
    groups["setup"] = {SETUP_KEY: _as_json(setup), f"{SIGNING_KEY}.pub": trusted.encode()}
    groups["setup"][AUTHORITIES_KEY] = private_authorities()
    if signer.public.encode() not in delegated:
        delegated = signer.delegate(database_kinds()).encode()
    groups["databases"][DATABASES_SIGNING_KEY] = delegated
    return groups


def _group_of(config: Config, path: KeyPath) -> str:
    if path[0] != "vaults":
        return _GROUP_BY_SECTION[str(path[0])]
    if path[-1] in {"prune_key", "prune_token"}:
        return "prune"
    if path[-1] == "volume_key":
        return "nodes"
    if path[2] == "storage_box":
        return "service"
    return "databases" if path[1] in database_vaults(config) else "cluster"


def _read_keys(config: Config, nodes: Sequence[NodeView]) -> Iterator[tuple[KeyPath, bytes]]:
    if config.cluster.ssh.key is None:
        raise ConfigurationError("cluster.ssh.key: a pod has no ~/.ssh and no ssh-agent", "drkit init --ssh-key FILE")
    host_key_files: dict[KeyPath, str] = {("cluster", "ssh", "known_hosts"): "".join(_node_host_keys(config, nodes))}
    for name in config.vaults.keys() - config.derived_vaults.keys():
        keys = host_keys.known_host_keys(config.vaults[name].url, config.vaults[name].ssh)
        host_key_files["vaults", name, "ssh", "known_hosts"] = "".join(f"{key.line}\n" for key in keys)
    yield from ((path, text.encode()) for path, text in host_key_files.items())
    for reference in find_secret_references(config):
        if reference.config_path not in {*host_key_files, ("cluster", "kubeconfig")}:
            yield reference.config_path, read_reference(reference)


def _node_host_keys(config: Config, nodes: Sequence[NodeView]) -> Iterator[str]:
    """Yield lines of known_hosts that trust the key of each node under all its addresses."""
    port = config.cluster.ssh.port or host_keys.SSH_PORT
    for node in nodes:
        for key in host_keys.trusted_host_keys(ssh_address(config.cluster, node), port, config.cluster.ssh.known_hosts):
            for address in dict.fromkeys(node.ips):
                yield f"{host_keys.known_hosts_name(address, port)} {key.kind} {key.key}\n"


def _describe_cluster(config: Config, nodes: Sequence[NodeView], restore: str) -> PodSetup:
    return PodSetup(
        restore=restore,
        restored_by=config.cluster.restored_by,
        servers=[Server(name=node.name, address=node.ips[0]) for node in nodes if node.is_server],
        ssh_user=config.cluster.ssh.user,
        ssh_port=config.cluster.ssh.port,
        drills_address=config.drills.address,
        drills_watchdog=config.drills.watchdog,
    )


def _as_json(value: Value) -> bytes:
    return json.dumps(to_document(value), sort_keys=True).encode()


def _manifest(kind: str, name: str, *, labels: Mapping[str, str] | None = None) -> Object:
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name, "labels": {**DRKIT_LABELS, **(labels or {})}}}


def _write(release: ChartRelease, kind: str, name: str, data: Mapping[str, str]) -> bool:
    """Give a Secret or a ConfigMap exactly this data, and return whether it had other data."""
    plural = f"{kind.lower()}s"
    existing = get_if_exists(release.api, release.path(plural, name))
    if existing is None:
        release.api.create(release.path(plural), _manifest(kind, name) | {"data": data})
    elif (old := fields.strings(existing, "data")) != data:
        release.api.patch(release.path(plural, name), {"data": {**dict.fromkeys(old), **data}})
    else:
        return False
    return True
