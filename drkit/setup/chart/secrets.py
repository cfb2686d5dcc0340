"""The Secrets of the chart, which give its pods the keys from this machine.

``drkit init`` and ``drkit adopt`` write them, and so do the commands that change a key.

The keys are divided into *groups*, with one Secret each, so that a pod mounts only what it needs. For example, the pod
that backs up databases does not get the signing key. It gets a *delegated* key, which can sign only database backups.
"""

from __future__ import annotations

import base64
import json
import logging
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from drkit.cluster import host_keys
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import DRKIT_LABELS, Object, get_if_exists
from drkit.cluster.kube.restore_record import query_restore_id
from drkit.cluster.nodes.inventory import cluster_machines, etcd_machines, ssh_address
from drkit.cluster.nodes.owner_keys import is_personal
from drkit.cluster.views.nodes import NodeView
from drkit.common.certificate_authorities import private_authorities
from drkit.common.errors import ConfigurationError, PreflightFailed
from drkit.common.values import Value, to_document
from drkit.config.cluster_identity import expected_uid
from drkit.config.in_pod import (
    AUTHORITIES_KEY,
    DATABASES_SIGNING_KEY,
    RECOVERY_RECORD_KEY,
    SETUP_KEY,
    PodSetup,
    database_vaults,
    secret_key,
    write_credentials,
)
from drkit.config.loader import load_config
from drkit.config.model import Config
from drkit.config.references import KeyPath, find_secret_references
from drkit.config.secrets import NEXT_SUFFIX, fetch_beside
from drkit.config.sections import Server
from drkit.drill.scenario_files import DIRECTORY as SCENARIO_DIRECTORY
from drkit.recovery.collect import SIGNING_KEY, read_reference
from drkit.recovery.key import read_record
from drkit.service.in_cluster.chart_release import SERVICE, ChartRelease, chart_settings
from drkit.setup.chart.values import require_read_credentials, require_usable_in_pods
from drkit.sources.kinds import database_kinds
from drkit.vault.points import signing

GROUPS = (
    "setup",
    "databases",
    "cluster",
    "signing",
    "nodes",
    "targets",
    "drills",
    "rehearsals",
    "prune",
    "service",
    "copies",
)
"""The names of the Secrets, after their prefix. ``cronjobs/README.md`` says which pod mounts which."""
_GROUP_BY_SECTION = {
    "cluster": "nodes",
    "copies": "copies",
    "databases": "databases",
    "dns": "nodes",
    "drills": "drills",
    "notify": "service",
    "targets": "targets",
    SIGNING_KEY: "signing",
}
"""The group for the keys in each section of ``drkit.yaml``. Those in ``vaults`` go to several groups."""
_SCENARIOS_CONFIG_MAP = "drkit-scenarios"
_RESTRICTED_POD_SECURITY = {
    "pod-security.kubernetes.io/enforce": "restricted",
    "pod-security.kubernetes.io/warn": "restricted",
}

SecretGroups = dict[str, dict[str, bytes]]
"""The entries of each group, such as ``{"cluster": {"vaults.cluster.passphrase": b"…"}}``."""

_log = logging.getLogger(__name__)


class _StoredSetup(Value):
    """The part of ``PodSetup`` that is read back. Another version of drkit may have written the rest."""

    restore: str


def update_secrets(file: Path) -> bool:
    """Create or update the chart's namespace, its Secrets, and the ConfigMap with the user's drill scenarios.

    Returns:
        Whether a Secret or the ConfigMap has changed. The Deployment's pod is then restarted.

    Raises:
        PreflightFailed: there is no recovery key, or the cluster is a restored one that is not adopted.
        ConfigurationError: a key cannot be read, or a pod could not use it.
        SourceFailed: the API does not respond, or denies the access.
    """
    config = load_config(file)
    release = ChartRelease.of(config)
    prefix = chart_settings(config).secret_prefix

    stored_setup = _read_entry(release, f"{prefix}-setup", SETUP_KEY)
    delegated_key = _read_entry(release, f"{prefix}-databases", DATABASES_SIGNING_KEY)
    restore = query_restore_id(release.api)
    _require_adopted(config, restore, stored_setup)

    machines = (*cluster_machines(config.cluster, release.api), *etcd_machines(config.cluster))
    groups = collect_secrets(file, machines, restore, delegated_key)

    namespace = _manifest("Namespace", release.namespace, labels=_RESTRICTED_POD_SECURITY)
    release.api.apply(f"/api/v1/namespaces/{release.namespace}", namespace, dry_run=False)

    has_changed = False
    for group, entries in groups.items():
        data = {key: base64.b64encode(content).decode() for key, content in entries.items()}
        has_changed |= _write_data(release, "Secret", f"{prefix}-{group}", data)
    has_changed |= _write_scenarios(release, file)

    # Without a restart, the kubelet takes a minute to update the mounted files.
    if has_changed:
        for pod in release.pods(SERVICE):
            _log.info("restarting pod %s: its Secrets or scenarios have changed", pod.name)
            release.api.delete(release.path("pods", pod.name))

    return has_changed


def _require_adopted(config: Config, restore: str, stored_setup: bytes) -> None:
    """Refuse a restored cluster that is not adopted, because new Secrets would start its pods.

    drkit's pods are restored with the cluster, and so are their Secrets. The pods wait as long as the restore id in the
    Secrets differs from the cluster's, so that a rehearsal cluster, for example, does not write to the vaults.

    Args:
        restore: the id of the restore that has built the cluster; empty for the original cluster.
        stored_setup: the ``PodSetup`` in the cluster's Secret, as JSON; empty if there is no such Secret yet.
    """
    is_adopted = restore == config.cluster.restored_by
    if is_adopted or not stored_setup:
        return

    written_for = _StoredSetup.model_validate_json(stored_setup).restore
    if written_for != restore:
        raise PreflightFailed(f"restore {restore} has built this cluster, and it is not adopted", "drkit adopt")


def collect_secrets(file: Path, nodes: Sequence[NodeView], restore: str, delegated: bytes = b"") -> SecretGroups:
    """Return the entries of each Secret, as read from this machine.

    Args:
        restore: the id of the restore that has built the cluster; empty for the original cluster.
        delegated: the delegated key that the cluster has now. It is kept if the current signing key has issued it.
    """
    config = load_config(file)
    require_usable_in_pods(config)
    require_read_credentials(config)

    recovery = read_record(file)
    signer = signing.existing_signer(config)
    if recovery is None or signer is None:
        raise PreflightFailed("drkit dies with the cluster, so it needs a recovery key", "drkit init")

    groups: SecretGroups = {group: {} for group in GROUPS}
    for setting, content in _read_keys(config, nodes):
        group = _group_of(config, setting)
        groups[group][secret_key(config, setting)] = content

    for name in config.vaults.keys() - config.derived_vaults.keys():
        setting = ("vaults", name, "passphrase")
        if pending := fetch_beside(config.vaults[name].passphrase, NEXT_SUFFIX):  # a rotation is under way
            groups[_group_of(config, setting)][secret_key(config, setting) + NEXT_SUFFIX] = pending.encode()

    groups["signing"][RECOVERY_RECORD_KEY] = _as_json(recovery)

    setup = _describe_cluster(config, nodes, restore)
    trusted_keys = "".join(f"{key}\n" for key in sorted(signing.load_verifier(config).keys))
    groups["setup"] = {
        SETUP_KEY: _as_json(setup),
        f"{SIGNING_KEY}.pub": trusted_keys.encode(),
        AUTHORITIES_KEY: private_authorities(),
    }

    # A delegated key contains the public key of its issuer.
    if signer.public.encode() not in delegated:
        _log.info("delegating a new key for database backups: the cluster has none from the current signing key")
        delegated = signer.delegate(database_kinds()).encode()
    groups["databases"][DATABASES_SIGNING_KEY] = delegated

    return groups


def _group_of(config: Config, setting: KeyPath) -> str:
    """Return the group for a setting such as ``("vaults", "cluster", "ssh", "key")``."""
    section = str(setting[0])
    if section == "targets" and setting in write_credentials(config):
        return "rehearsals"
    if section != "vaults":
        return _GROUP_BY_SECTION[section]

    _, vault, vault_setting, *_ = setting
    key = setting[-1]
    if key == "prune_key":
        return "prune"
    if vault_setting == "storage_box":
        return "service"

    return "databases" if vault in database_vaults(config) else "cluster"


def _read_keys(config: Config, nodes: Sequence[NodeView]) -> Iterator[tuple[KeyPath, bytes]]:
    """Yield each setting for which a pod needs a file, and the content of that file."""
    target_keys = [target.ssh.key for target in config.targets.values() if target.ssh.key]
    if any(map(is_personal, [config.cluster.ssh.key, *target_keys])):
        raise ConfigurationError("cluster.ssh.key: the pods need a key of drkit's own, not one of ~/.ssh", "drkit init")

    known_hosts_files = _known_hosts_files(config, nodes)
    for setting, text in known_hosts_files.items():
        yield setting, text.encode()

    # A pod reaches the API server with its service account, so it needs no kubeconfig.
    skipped_settings = {*known_hosts_files, ("cluster", "kubeconfig")}
    skipped_settings |= {setting for setting, writers in write_credentials(config).items() if not writers}
    for reference in find_secret_references(config):
        if reference.config_path not in skipped_settings:
            yield reference.config_path, read_reference(reference)


def _known_hosts_files(config: Config, nodes: Sequence[NodeView]) -> dict[KeyPath, str]:
    """Return, by setting, a known_hosts file for the nodes and one for each vault. Other hosts are left out."""
    files: dict[KeyPath, str] = {("cluster", "ssh", "known_hosts"): "".join(_node_host_keys(config, nodes))}

    for name, vault in config.vaults.items():
        if name not in config.derived_vaults:  # the default vault for WAL uses the SSH settings of another vault
            keys = host_keys.known_host_keys(vault.url, vault.ssh)
            files["vaults", name, "ssh", "known_hosts"] = "".join(f"{key.line}\n" for key in keys)

    return files


def _node_host_keys(config: Config, nodes: Sequence[NodeView]) -> Iterator[str]:
    """Yield lines of known_hosts that trust the key of each node under all its addresses.

    A pod may reach a node at another address than this machine does.
    """
    ssh = config.cluster.ssh
    port = ssh.port or host_keys.SSH_PORT

    for node in nodes:
        keys = host_keys.trusted_host_keys(ssh_address(config.cluster, node), port, ssh.known_hosts)
        unique_addresses = dict.fromkeys(node.ips)
        for key in keys:
            for address in unique_addresses:
                yield f"{host_keys.known_hosts_name(address, port)} {key.kind} {key.key}\n"


def _describe_cluster(config: Config, nodes: Sequence[NodeView], restore: str) -> PodSetup:
    # The first address of a node is its internal one, if it has one.
    servers = [Server(name=node.name, address=node.ips[0]) for node in nodes if node.is_server]

    return PodSetup(
        restore=restore,
        restored_by=config.cluster.restored_by,
        uid=expected_uid(config.cluster),
        servers=servers,
        has_failover=config.failover is not None,
        ssh_user=config.cluster.ssh.user,
        ssh_port=config.cluster.ssh.port,
        drills_address=config.drills.address,
        drills_watchdog=config.drills.watchdog,
    )


def _as_json(value: Value) -> bytes:
    return json.dumps(to_document(value), sort_keys=True).encode()


def _read_entry(release: ChartRelease, secret_name: str, key: str) -> bytes:
    """Return one entry of a Secret, or no bytes if the Secret or the entry is missing."""
    secret = get_if_exists(release.api, release.path("secrets", secret_name))
    data = fields.strings(secret, "data")
    return base64.b64decode(data.get(key, ""))


def _write_scenarios(release: ChartRelease, file: Path) -> bool:
    """Put the scenarios beside ``drkit.yaml`` into their ConfigMap, and return whether that has changed."""
    directory = file.resolve().parent / SCENARIO_DIRECTORY
    if not directory.is_dir():
        # The recovery key opens no scenarios, so a machine that was set up with it must not remove the cluster's.
        return False

    texts = {path.name: path.read_text(encoding="utf-8") for path in directory.glob("[!.]*.yaml")}
    return _write_data(release, "ConfigMap", _SCENARIOS_CONFIG_MAP, texts)


def _write_data(release: ChartRelease, kind: str, name: str, data: Mapping[str, str]) -> bool:
    """Give a Secret or a ConfigMap exactly this data, and return whether it was missing or had other data."""
    plural = f"{kind.lower()}s"
    existing = get_if_exists(release.api, release.path(plural, name))
    if existing is None:
        release.api.create(release.path(plural), _manifest(kind, name) | {"data": data})
        return True

    old_data = fields.strings(existing, "data")
    if old_data == data:
        return False

    removals = dict.fromkeys(old_data)  # in a merge patch, null removes a key
    release.api.patch(release.path(plural, name), {"data": {**removals, **data}})
    return True


def _manifest(kind: str, name: str, *, labels: Mapping[str, str] | None = None) -> Object:
    all_labels = {**DRKIT_LABELS, **(labels or {})}
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name, "labels": all_labels}}
