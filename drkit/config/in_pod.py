"""How a pod of the Helm chart reads ``drkit.yaml``, which was written for the user's machine.

The chart mounts its values as ``drkit.yaml``, and the Secrets that the pod needs as the directory ``keys`` beside it.
Each secret is read from the key that has the name of its setting, wherever ``drkit.yaml`` says that it is.
"""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from drkit.common.errors import ConfigurationError
from drkit.common.state_files import StateFile
from drkit.common.values import Value
from drkit.config.model import Config
from drkit.config.references import KeyPath, find_secret_references, key_file_name
from drkit.config.sections import DATABASES, IN_CLUSTER, WAL, DsnDatabase, Secret, Server, SshConfig

COMPONENT_VARIABLE = "DRKIT_COMPONENT"
"""The chart sets it to the pod's label ``app.kubernetes.io/component``."""
DRILLS_COMPONENT = "drills"
KEYS_DIRECTORY = Path("keys")
SETUP_KEY = "setup.json"
DATABASES_SIGNING_KEY = "signing_key.databases"
AUTHORITIES_KEY = "authorities.pem"
"""The chart names this file in ``SSL_CERT_FILE``. The image's public authorities stay trusted."""
BUNDLE_KEY = "escrow.age"
UPDATE_HINT = "update drkit in the cluster: drkit init, then helm upgrade"

_DATABASE_BACKUP = "backup-databases"
_WITH_PRUNE_KEYS = ("prune", "check")
_WITH_COPY_KEYS = ("service", "copy", "verify", "verify-deep", "check")
_WITHOUT_NODE_KEYS = (_DATABASE_BACKUP, "copy", "verify", "verify-deep", "prune")


class PodSetup(Value):
    """The settings that a restore changes. They are in a Secret, so that an adoption needs no ``helm upgrade``."""

    restore: str
    """The restore that had built the cluster when its Secrets were written; empty for the original cluster."""
    restored_by: str
    servers: list[Server]
    """With the addresses that they have inside the cluster."""
    ssh_user: str | None
    ssh_port: int | None
    drills_address: str | None
    drills_watchdog: str | None


def own_component() -> str:
    """Return which of the chart's pods this process runs in, or an empty string."""
    return os.environ.get(COMPONENT_VARIABLE, "")


def read_pod_setup(config_file: Path) -> PodSetup:
    """Return the settings that ``drkit init`` or ``drkit adopt`` has stored for the pods.

    Raises:
        ConfigurationError: they are missing, or another version of drkit has written them.
    """
    path = config_file.parent / KEYS_DIRECTORY / SETUP_KEY
    if setup := StateFile[PodSetup | None](path, PodSetup, default=None).read():
        return setup
    raise ConfigurationError(f"{path} cannot be read", UPDATE_HINT)


def for_pods(config: Config, setup: PodSetup) -> Config:
    """Return a configuration with the keys of the Secrets, and with the cluster as it is seen from inside.

    Args:
        config: as it was validated: its paths are not resolved, and it has no derived vault.
    """
    placeholder = Path()
    ssh = SshConfig(user=setup.ssh_user, port=setup.ssh_port, key=placeholder, known_hosts=placeholder)
    cluster = {"kubeconfig": IN_CLUSTER, "ssh": ssh, "servers": setup.servers, "agents": []}
    changes: dict[KeyPath, Any] = {("cluster", key): value for key, value in cluster.items()}
    changes |= {("vaults", name, "ssh", "known_hosts"): placeholder for name in config.vaults}
    if config.cluster.restored_by != setup.restored_by:  # the values are older than the last restore
        changes["cluster", "restored_by"] = setup.restored_by
        changes |= {("drills", "address"): setup.drills_address, ("drills", "watchdog"): setup.drills_watchdog}
    config = _with_changes(config, changes)

    keys: dict[KeyPath, Any] = {}
    for reference in find_secret_references(config):
        path = KEYS_DIRECTORY / secret_key(config, reference.config_path)
        keys[reference.config_path] = Secret(file=path) if isinstance(reference.value, Secret) else path
    return _with_changes(config, keys)


def secret_key(config: Config, setting: KeyPath) -> str:
    """Return the key of a setting in the Secrets, such as ``databases.shop.dsn``.

    A database is named, not numbered. The Secrets change before the values do, and until then a number could lead to
    another database.
    """
    parts = []
    node: Any = config
    for key in setting:
        node = _child(node, key)
        parts.append(node.name if isinstance(node, DsnDatabase) else str(key))
    return key_file_name(".".join(parts))


def for_component(config: Config, component: str) -> Config:
    """Return the result of ``for_pods`` without what one kind of pod has no keys or directories for."""
    changes: dict[KeyPath, Any] = {("metrics", "textfile"): None}
    if config.staging:
        changes[("staging",)] = Path(tempfile.gettempdir())
    for name in () if component in _WITH_PRUNE_KEYS else config.vaults:
        changes |= {("vaults", name, "ssh", "prune_key"): None, ("vaults", name, "storage_box", "prune_token"): None}
    if component in _WITHOUT_NODE_KEYS:
        changes |= {("vaults", name, "ssh", "volume_key"): None for name in config.vaults}
    if component not in _WITH_COPY_KEYS:
        changes[("copies",)] = {}
    config = _with_changes(config, changes)
    if component != _DATABASE_BACKUP:
        return config
    return _with_changes(
        config,
        {
            ("vaults",): {name: config.vaults[name] for name in database_vaults(config)},
            ("signing_key",): Secret(file=KEYS_DIRECTORY / DATABASES_SIGNING_KEY),
            ("cluster", "token"): None,
            **{path: [] for path in (("cluster", "servers"), ("volumes",), ("command_sources",))},
        },
    )


def database_vaults(config: Config) -> list[str]:
    """Return the vaults that the backup of the databases opens."""
    return [name for name in config.vaults if name == WAL or name in config.vaults_for_group(DATABASES)]


def _with_changes(config: Config, changes: dict[KeyPath, Any]) -> Config:
    for path, value in changes.items():
        config = _replace(config, path, value)
    return config


def _child(node: Any, key: str | int) -> Any:
    return getattr(node, str(key)) if isinstance(node, BaseModel) else node[key]


def _replace(node: Any, path: KeyPath, value: Any) -> Any:
    if not path:
        return value
    key = path[0]
    child = _replace(_child(node, path[0]), path[1:], value)
    if isinstance(node, BaseModel):
        return node.model_copy(update={str(key): child})
    copy = node.copy()
    copy[key] = child
    return copy
