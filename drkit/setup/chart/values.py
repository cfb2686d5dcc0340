"""Make ``drkit.yaml`` the values of the Helm chart."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

from ruamel.yaml import YAML

from drkit.cluster import cnpg
from drkit.cluster.sql.connection import parse_dsn
from drkit.common import safe_yaml
from drkit.common.errors import ConfigurationError
from drkit.config import secrets
from drkit.config.kubernetes_section import KubernetesConfig
from drkit.config.loader import block_style, load_config, read_config_text, update_config
from drkit.config.model import Config
from drkit.config.sections import CnpgDatabase, DsnDatabase
from drkit.service.in_cluster.chart_release import ChartRelease, chart_settings
from drkit.service.monitor.deliveries import backup_switches

VALUES_FILE = "values.yaml"
_POSTGRESQL_PORT = 5432


def enable_chart(file: Path) -> None:
    """Add the section ``kubernetes``, unless it exists.

    Raises:
        ConfigurationError: the configuration has no cluster, or cannot work in pods.
    """
    config = load_config(file)
    if config.cluster.kubeconfig is None:
        raise ConfigurationError("--kubernetes needs the cluster's API", "drkit init --force --kubeconfig FILE")
    require_usable_in_pods(config)
    if config.kubernetes is None:
        update_config(file, {("kubernetes",): block_style({"namespace": KubernetesConfig().namespace})})


def require_usable_in_pods(config: Config) -> None:
    """Raise ``ConfigurationError`` for a setting that needs the user's machine."""
    for name, vault in config.vaults.items():
        if not vault.is_remote:
            message = f"vaults.{name}.url: a directory would be lost with the cluster"
            raise ConfigurationError(message, "drkit init --vault ssh://USER@HOST:PORT/./DIR")
        if vault.ssh.jump or not vault.ssh.key:
            message = f"vaults.{name}.ssh: a pod has no ~/.ssh"
            raise ConfigurationError(message, "set ssh: {key: FILE}, and reach the vault without a jump host")


def require_dead_mans_switch(config: Config) -> None:
    """Raise ``ConfigurationError`` unless a service outside would notice the loss of the cluster."""
    if not backup_switches(config):
        message = "drkit dies with the cluster, so it needs a dead man's switch outside, such as healthchecks.io"
        raise ConfigurationError(message, "PING_URL=https://… drkit init")


def add_chart_settings(file: Path) -> Iterator[str]:
    """Add what the chart's templates cannot find out: the namespaces with databases, and the ports in secrets."""
    config = load_config(file)
    settings = chart_settings(config)
    namespaces = {cluster.namespace for cluster in cnpg.list_clusters(ChartRelease.of(config).api)}
    namespaces |= {entry.cluster.namespace for entry in config.databases if isinstance(entry, CnpgDatabase)}
    if settings.namespace in namespaces:
        message = f"kubernetes.namespace: the administrators of a database in {settings.namespace} could read all keys"
        raise ConfigurationError(message, "choose a namespace that only drkit uses")
    if new_namespaces := sorted(namespaces.difference(settings.database_namespaces)):
        update_config(file, {("kubernetes", "database_namespaces"): [*settings.database_namespaces, *new_namespaces]})
        yield f"the pods may read the databases in {', '.join(new_namespaces)}"
    if new_ports := set(_ports_in_secrets(config)).difference(settings.ports):
        update_config(file, {("kubernetes", "ports"): sorted({*settings.ports, *new_ports})})


def _ports_in_secrets(config: Config) -> Iterator[int]:
    for secret in (*config.notify.urls, *config.notify.ping.values()):
        with suppress(ValueError):  # some services have a token with a colon in place of the host
            if port := urlsplit(secrets.fetch(secret, "notify")).port:
                yield port
    for entry in config.databases:
        if isinstance(entry, DsnDatabase):
            ports = parse_dsn(secrets.fetch(entry.dsn, entry.name), entry.name).parameters.get("port", "")
            yield from (int(port or _POSTGRESQL_PORT) for port in ports.split(","))


def link_values(file: Path, directory: Path) -> Iterator[str]:
    """Make ``values.yaml`` a link to the configuration, so that there is only one file to edit.

    Raises:
        ConfigurationError: another file has that name, or Helm would read the configuration differently.
    """
    _require_same_for_helm(file)
    link = directory / VALUES_FILE
    if link.exists() and link.samefile(file):
        return
    if link.exists():
        raise ConfigurationError(f"{link} exists, and is not drkit's", f"move it away, or use: helm … -f {file}")
    link.unlink(missing_ok=True)  # a link to a file that was removed
    link.symlink_to(file.absolute())
    yield f"written: {VALUES_FILE}, a link to {file}"


def _require_same_for_helm(file: Path) -> None:
    """Helm reads YAML 1.1, in which ``on`` and ``no`` are booleans, and ``0644`` is octal."""
    text = read_config_text(file)
    as_helm = YAML(typ="safe", pure=True)
    as_helm.version = (1, 1)
    if where := _first_difference(safe_yaml.load(text, YAML(typ="safe", pure=True)), safe_yaml.load(text, as_helm)):
        raise ConfigurationError(f"{file}: {where}: Helm would read this as a boolean or a number", "put it in quotes")


def _first_difference(own: object, helms: object, path: str = "") -> str:
    if own == helms:
        return ""
    if isinstance(own, list) and isinstance(helms, list):
        own = dict(enumerate(own))
        helms = dict(enumerate(helms))
    if isinstance(own, dict) and isinstance(helms, dict):
        found = (_first_difference(value, helms.get(key, ...), f"{path}.{key}") for key, value in own.items())
        return next(filter(None, found), path)
    return path.removeprefix(".")
