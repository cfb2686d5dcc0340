"""k3s's settings from flags, config.yaml and the environment (docs.k3s.io/installation/configuration)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from .log import FatalError

LIST_OPTIONS = frozenset(
    {
        "node-label",
        "node-taint",
        "node-ip",
        "tls-san",
        "disable",
        "kubelet-arg",
        "kube-proxy-arg",
        "kube-apiserver-arg",
        "kube-controller-manager-arg",
        "kube-scheduler-arg",
        "etcd-arg",
    }
)
"""Options that may be given more than once; the command line's values are then used instead of the file's."""

BOOLEAN_OPTIONS = frozenset(
    {
        "cluster-init",
        "cluster-reset",
        "disable-agent",
        "disable-controller-manager",
        "disable-network-policy",
        "disable-scheduler",
        "etcd-disable-snapshots",
        "etcd-snapshot-compress",
        "etcd-s3",
        "secrets-encryption",
        "with-node-id",
    }
)

STRING_OPTIONS = frozenset(
    {
        "token",
        "token-file",
        "server",
        "advertise-address",
        "node-name",
        "node-external-ip",
        "datastore-endpoint",
        "datastore-cafile",
        "datastore-certfile",
        "datastore-keyfile",
        "flannel-backend",
        "vpn-auth",
        "cluster-cidr",
        "service-cidr",
        "cluster-dns",
        "cluster-domain",
        "etcd-snapshot-name",
        "etcd-snapshot-dir",
        "etcd-snapshot-schedule-cron",
        "etcd-snapshot-retention",
        "cluster-reset-restore-path",
        "write-kubeconfig-mode",
        "resolv-conf",
    }
)

_IGNORED_SWITCHES = frozenset({"disable-cloud-controller", "embedded-registry", "etcd-expose-metrics"})
_IGNORED_VALUES = frozenset({"flannel-iface"})
"""Flags of parts that the stand-in does not have. Installers pass them, so they are skipped with a warning."""

_SHORT = {"-t": "token", "-s": "server"}
_ENVIRONMENT = {"K3S_TOKEN": "token", "K3S_TOKEN_FILE": "token-file", "K3S_URL": "server", "K3S_NODE_NAME": "node-name"}


@dataclass(frozen=True, kw_only=True)
class StandInSettings:
    """The merged settings. Names and defaults are k3s's; addresses and ranges are text as in the file."""

    token: str = ""
    token_file: str = ""
    secrets_encryption: bool = False
    server: str = ""
    cluster_init: bool = False
    cluster_reset: bool = False
    cluster_reset_restore_path: str = ""
    datastore_endpoint: str = ""
    datastore_cafile: str = ""
    datastore_certfile: str = ""
    datastore_keyfile: str = ""
    flannel_backend: str = "vxlan"
    vpn_auth: str = ""
    node_name: str = ""
    advertise_address: str = ""
    node_ip: tuple[str, ...] = ()
    node_external_ip: str = ""
    node_label: tuple[str, ...] = ()
    node_taint: tuple[str, ...] = ()
    tls_san: tuple[str, ...] = ()
    disable: tuple[str, ...] = ()
    disable_agent: bool = False
    disable_controller_manager: bool = False
    disable_network_policy: bool = False
    disable_scheduler: bool = False
    cluster_cidr: str = "10.42.0.0/16"
    service_cidr: str = "10.43.0.0/16"
    cluster_dns: str = "10.43.0.10"
    cluster_domain: str = "cluster.local"
    etcd_disable_snapshots: bool = False
    etcd_s3: bool = False
    etcd_snapshot_compress: bool = False
    etcd_snapshot_name: str = "etcd-snapshot"
    etcd_snapshot_dir: str = ""
    etcd_snapshot_schedule_cron: str = "0 */12 * * *"
    etcd_snapshot_retention: str = "5"
    write_kubeconfig_mode: str = "0600"
    resolv_conf: str = ""
    with_node_id: bool = False
    kubelet_arg: tuple[str, ...] = ()
    kube_proxy_arg: tuple[str, ...] = ()
    kube_apiserver_arg: tuple[str, ...] = ()
    kube_controller_manager_arg: tuple[str, ...] = ()
    kube_scheduler_arg: tuple[str, ...] = ()
    etcd_arg: tuple[str, ...] = ()
    skipped: tuple[str, ...] = field(default=(), compare=False)
    """Unknown keys in the configuration file. Like k3s, the stand-in warns about them."""

    @property
    def has_external_etcd(self) -> bool:
        return self.datastore_endpoint.startswith(("http:", "https:"))


def parse_arguments(arguments: Sequence[str]) -> dict[str, Any]:
    """Parse a command line into the same form as a configuration file.

    For example, ``--cluster-init --tls-san=a --tls-san b`` gives ``{"cluster-init": True, "tls-san": ["a", "b"]}``.

    Raises:
        FatalError: an option is unknown or has no value.
    """
    options: dict[str, Any] = {}
    rest = list(arguments)

    while rest:
        word = rest.pop(0)
        option, has_value, value = word.partition("=")
        name = option.removeprefix("--") if option.startswith("--") else _SHORT.get(option, "")

        if name in BOOLEAN_OPTIONS | _IGNORED_SWITCHES:
            options[name] = _to_bool(value) if has_value else True
            continue

        if name not in LIST_OPTIONS | STRING_OPTIONS | _IGNORED_VALUES:
            raise FatalError(f"flag provided but not defined: {option} (drkit's stand-in supports only part of k3s)")

        if not has_value:
            if not rest:
                raise FatalError(f"flag needs an argument: --{name}")
            value = rest.pop(0)

        if name in LIST_OPTIONS:
            options.setdefault(name, []).append(value)
        else:
            options[name] = value

    return options


def merge_files(documents: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Merge configuration files in order. Later values win, and ``key+`` appends to a list."""
    merged: dict[str, Any] = {}
    for document in documents:
        for key, value in document.items():
            if key.endswith("+"):
                name = key.removesuffix("+")
                merged[name] = _to_list(merged.get(name, [])) + _to_list(value)
            else:
                merged[key] = value

    return merged


def merge(files: Mapping[str, Any], environment: Mapping[str, str], arguments: Mapping[str, Any]) -> StandInSettings:
    """Return the effective settings. As in k3s, flags override files, and files override the environment."""
    from_environment = {
        name: environment[variable] for variable, name in _ENVIRONMENT.items() if environment.get(variable)
    }
    merged: dict[str, Any] = {**from_environment, **files, **arguments}

    values: dict[str, Any] = {}
    skipped: list[str] = []
    for key, value in merged.items():
        name = key.replace("-", "_")
        if key in LIST_OPTIONS:
            values[name] = tuple(_to_list(value))
        elif key in BOOLEAN_OPTIONS:
            values[name] = _to_bool(value)
        elif key in STRING_OPTIONS:
            values[name] = str(value)
        else:
            skipped.append(key)

    return StandInSettings(**values, skipped=tuple(skipped))


def _to_list(value: object) -> list[str]:
    if isinstance(value, list | tuple):
        return [str(item) for item in value]
    return str(value).split(",")


def _to_bool(value: object) -> bool:
    return str(value).lower() in {"true", "1", "yes"}
