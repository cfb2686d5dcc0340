"""Rewriting an old node's k3s configuration for the machine that replaces it.

The ``tls`` and ``cred`` directories are not copied: k3s restores them from the datastore, and refuses to start if it
finds newer files that differ. Sources: docs.k3s.io (cli/server, cli/agent, cli/token, installation/configuration,
datastore/backup-restore).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import KW_ONLY, dataclass, field
from typing import Any
from urllib.parse import urlsplit

from drkit.cluster import k3s
from drkit.common.text_format import join_host_port
from drkit.sources.k3s.etcd_hosts.settings import CLIENT_SETTINGS
from drkit.sources.k3s.file_archive import NodeFile
from drkit.sources.k3s.network import tailscale
from drkit.sources.k3s.restore.config_editor import K3sConfigEditor, as_list
from drkit.sources.k3s.restore.node_replacement import (
    OldNode,
    RebuildSettings,
    address_replacer,
    describe_skipped_files,
    inherited_files,
    is_stale_token,
)
from drkit.target.machines import NewNode, ip_family

_SECRET_KEYS = frozenset(
    {"token", "agent-token", "datastore-endpoint", "vpn-auth", "etcd-s3-access-key", "etcd-s3-secret-key"}
)
_TOKEN_KEYS = ("token", "token-file", "agent-token", "agent-token-file")
_DATASTORE_KEYS = ("datastore-endpoint", "datastore-cafile", "datastore-certfile", "datastore-keyfile")
_OWN_ADDRESS_KEYS = ("advertise-address", "bind-address")
_NO_SUBSTITUTION_KEYS = frozenset(
    {"node-label", "node-taint", "node-ip", "node-external-ip", "node-name", "server", *_OWN_ADDRESS_KEYS}
)
"""Most are set on their own. Replacing them again would be wrong if the machine has the old address of another node."""
_PROVIDER_ID = "provider-id="
"""A kubelet argument that hetzner-k3s sets in clusters without a private network."""
_HOST_INDEPENDENT_ADDRESSES = frozenset({"0.0.0.0", "::", "127.0.0.1", "::1"})  # noqa: S104 - only compared

_RESTRICTED_DOMAINS = ("kubernetes.io", "k8s.io")
_ALLOWED_DOMAINS = ("kubelet.kubernetes.io", "node.kubernetes.io")
_ALLOWED_LABELS = frozenset(
    {
        "topology.kubernetes.io/region",
        "topology.kubernetes.io/zone",
        "failure-domain.beta.kubernetes.io/region",
        "failure-domain.beta.kubernetes.io/zone",
    }
)
_AUTOMATIC_LABELS = frozenset(
    {
        "kubernetes.io/hostname",
        "kubernetes.io/arch",
        "kubernetes.io/os",
        "beta.kubernetes.io/arch",
        "beta.kubernetes.io/os",
        "beta.kubernetes.io/instance-type",
        "node.kubernetes.io/instance-type",
        "node-role.kubernetes.io/control-plane",
        "node-role.kubernetes.io/etcd",
        "node-role.kubernetes.io/master",
        "p2p.k3s.cattle.io/enabled",
    }
)
"""Labels that the kubelet and k3s set themselves."""
_AUTOMATIC_DOMAINS = ("instance.hetzner.cloud", "csi.hetzner.cloud")
_UPGRADE_PLANS = "plan.upgrade.cattle.io"
"""Each upgrade changes these labels, so they must not be fixed in a configuration file."""
_TRANSIENT_TAINT_DOMAINS = ("node.kubernetes.io", "node.cloudprovider.kubernetes.io")
"""Domains of the taints that the control plane adds and removes."""


@dataclass(frozen=True)
class NodeSetup:
    """The configuration of a new node.

    Attributes:
        files: the files to write, by path.
        settings: the k3s settings that result from these files.
        kubeconfig: the path of a server's admin kubeconfig.
        labels: the labels to set through the API once the node has joined.
        flannel: whether k3s provides the pod network. A server's setting applies to all nodes.
        notes: messages about what was changed or could not be parsed.
    """

    files: Mapping[str, NodeFile] = field(repr=False)
    settings: k3s.K3sSettings
    kubeconfig: str
    labels: Mapping[str, str]
    _: KW_ONLY
    flannel: bool
    notes: tuple[str, ...]


def rewrite_node_config(old: OldNode, machine: NewNode, rebuild: RebuildSettings) -> NodeSetup:
    """Return the configuration with which ``machine`` replaces ``old``.

    Raises:
        SourceFailed: the old node's files cannot be parsed.
    """
    unit = k3s.SERVER_UNIT if machine.role == "server" else k3s.AGENT_UNIT
    editor = K3sConfigEditor(old.files, unit)
    changes = _ChangeLog(old.name, machine.name, editor)
    if not editor.flags_parsed:
        changes.note(f"cannot parse the command line of {unit}.service; check that its flags suit the new machine")
    _rewrite_addresses(old, machine, rebuild, changes)
    _rewrite_provider_id(machine, changes)
    _rewrite_join(machine, rebuild, changes)
    if machine.role == "server":
        _rewrite_server_settings(machine, rebuild, changes)
    through_api = _add_labels_and_taints(old, changes)
    files = editor.files()
    settings = k3s.parse_settings({path: file.content for path, file in files.items()}, unit)
    inherited, notes = inherited_files(old, machine, rebuild, settings, editor)
    files = inherited | files
    for message in (*notes, *describe_skipped_files(old, files)):
        changes.note(message)
    kubeconfig = editor.text("write-kubeconfig") or k3s.KUBECONFIG
    flannel = editor.text("flannel-backend") != "none"
    return NodeSetup(files, settings, kubeconfig, through_api, flannel=flannel, notes=tuple(changes.notes))


class _ChangeLog:
    """Changes settings and records a note for each change."""

    def __init__(self, old: str, new: str, editor: K3sConfigEditor) -> None:
        self._title = new if old == new else f"{new} (was {old})"
        self.editor = editor
        self.notes: list[str] = []

    def note(self, message: str) -> None:
        self.notes.append(f"{self._title}: {message}")

    def set(self, key: str, value: Any) -> None:
        before = self.editor.text(key)
        after = ",".join(as_list(value))
        if before == after:
            return
        self.editor.set(key, value)
        detail = "" if key in _SECRET_KEYS else f" to {after}"
        self.note(f"{key} is set{detail}" + (f"; it was {before}" if before and key not in _SECRET_KEYS else ""))

    def remove(self, key: str, reason: str) -> None:
        if self.editor.value(key) is None:
            return
        self.editor.remove(key)
        self.note(f"{key} is removed: {reason}")


def _rewrite_addresses(old: OldNode, machine: NewNode, rebuild: RebuildSettings, changes: _ChangeLog) -> None:
    """Set the machine's name, addresses and network interface."""
    editor = changes.editor
    changes.remove("with-node-id", "the restore needs a predictable node name")
    changes.set("node-name", machine.name)
    internal = old.internal if editor.value("node-ip") is None else editor.text("node-ip").split(",")
    _rewrite_vpn(rebuild, changes)
    if editor.value("node-ip") is not None or all(editor.value(key) is None for key in tailscale.SETTINGS):
        changes.set("node-ip", ",".join(_match_families(machine.internal, internal)))
    if editor.value("node-external-ip") is not None:
        external = _match_families(machine.external, editor.text("node-external-ip").split(","))
        if machine.external:
            changes.set("node-external-ip", ",".join(external))
        else:
            changes.remove("node-external-ip", "the machine has no public address")
            if editor.is_enabled("flannel-external-ip"):
                changes.note("flannel-external-ip is unchanged and needs a public address: assign one to the machine")
    if editor.value("flannel-iface") is not None and machine.interface:
        changes.set("flannel-iface", machine.interface)
    elif editor.value("flannel-iface") is not None:
        changes.note(f"flannel-iface stays {editor.text('flannel-iface')}: the machine's interface is unknown")
    for key in _OWN_ADDRESS_KEYS:
        value = editor.text(key)
        replacement = _map_address(value, old, machine)
        if replacement:
            changes.set(key, replacement)
        elif value and value not in _HOST_INDEPENDENT_ADDRESSES and value not in machine.addresses:
            changes.note(f"{key} stays {value}, which was not an address of the old node")
    _replace_addresses(rebuild.addresses, changes)


def _rewrite_provider_id(machine: NewNode, changes: _ChangeLog) -> None:
    """Replace the provider id, because a cloud controller deletes a Node whose server no longer exists."""
    arguments = changes.editor.value("kubelet-arg")
    others = [argument for argument in arguments if not argument.lstrip("-").startswith(_PROVIDER_ID)]
    if len(others) < len(arguments):
        replacement = [f"{_PROVIDER_ID}{machine.provider_id}"] if machine.provider_id else []
        changes.set("kubelet-arg", [*others, *replacement])


def _rewrite_vpn(rebuild: RebuildSettings, changes: _ChangeLog) -> None:
    for key in tailscale.SETTINGS if rebuild.without_vpn else ():
        changes.remove(key, "a rehearsal stays out of the tailnet")
    if rebuild.tailscale_key and (vpn_auth := changes.editor.text("vpn-auth")):
        changes.set("vpn-auth", tailscale.with_key(vpn_auth, rebuild.tailscale_key))


def _match_families(addresses: tuple[str, ...], before: Iterable[str]) -> tuple[str, ...]:
    """Return the addresses in the IP families of ``before``, in that order, or all if none match."""
    families = [ip_family(address.strip()) for address in before]
    return tuple(address for kind in families for address in addresses if ip_family(address) == kind) or addresses


def _map_address(value: str, old: OldNode, machine: NewNode) -> str:
    """Return the replacement for one of the old node's addresses, or an empty string."""
    if value not in (*old.internal, *old.external):
        return ""
    candidates = machine.internal if value in old.internal else (*machine.external, *machine.internal)
    return next((address for address in candidates if ip_family(address) == ip_family(value)), "")


def _replace_addresses(new_addresses: Mapping[str, str], changes: _ChangeLog) -> None:
    """Replace old addresses in all other settings, such as component arguments."""
    changed: dict[str, set[str]] = {}
    replace = address_replacer(new_addresses)

    def change(key: str, value: str) -> str:
        updated = value if key in _NO_SUBSTITUTION_KEYS else replace(value)
        if updated != value:
            changed.setdefault(key, set()).add(updated)
        return updated

    changes.editor.replace(change)
    for key, values in changed.items():
        detail = "" if key in _SECRET_KEYS else f": {', '.join(sorted(values))}"
        changes.note(f"{key} now uses the new addresses{detail}")


def _rewrite_join(machine: NewNode, rebuild: RebuildSettings, changes: _ChangeLog) -> None:
    """Set the server to join and the token."""
    editor = changes.editor
    old_url = editor.text("server")
    if rebuild.fresh:
        for key in _TOKEN_KEYS[1:]:
            changes.remove(key, "the new cluster has its own token")
        changes.set("token", rebuild.token)
    elif machine.role == "server" and is_stale_token(editor.text("token"), rebuild.token):
        changes.set("token", rebuild.token)
    if not machine.join:
        changes.remove("server", "it is the first server")
        return
    # Servers that share an external datastore find each other there.
    if old_url or machine.role == "agent" or rebuild.etcd:
        join = _join_address(_host(old_url), machine, rebuild)
        changes.set("server", f"https://{join_host_port(join, _join_port(old_url, machine, rebuild))}")
    if old_url and _host(old_url) not in rebuild.addresses:
        changes.note(f"the old node joined through {old_url}: switch back once that address points to the new servers")
    if not any(editor.value(key) for key in (_TOKEN_KEYS if machine.role == "agent" else _TOKEN_KEYS[:2])):
        changes.set("token", rebuild.token)


def _join_address(old_host: str, machine: NewNode, rebuild: RebuildSettings) -> str:
    """Return the first server's address. A node that joined through a public one may have no private route."""
    was_public = any(old_host in old.external and old_host not in old.internal for old, _ in rebuild.pairs)
    first = next((node for _, node in rebuild.pairs if machine.join in node.internal), None)
    public = first.external if first is not None and was_public else ()
    return next((address for address in public if ip_family(address) == ip_family(old_host)), machine.join)


def _join_port(old_url: str, machine: NewNode, rebuild: RebuildSettings) -> int:
    """Return the first server's own port: the old URL may have been a load balancer's."""
    for old, new in rebuild.pairs:
        if machine.join in new.internal:
            return k3s.parse_settings(old.contents).supervisor_port
    return _port(old_url)


def _host(server: str) -> str:
    try:
        return urlsplit(server).hostname or ""
    except ValueError:
        return ""


def _port(server: str) -> int:
    try:
        return urlsplit(server).port or k3s.API_PORT
    except ValueError:
        return k3s.API_PORT


def _rewrite_datastore(rebuild: RebuildSettings, changes: _ChangeLog) -> None:
    if rebuild.fresh:
        for key in _DATASTORE_KEYS:
            changes.remove(key, "that datastore holds the old cluster's objects")
    elif rebuild.external_etcd:
        for key, value in {"datastore-endpoint": rebuild.external_etcd.endpoint, **CLIENT_SETTINGS}.items():
            changes.set(key, value)
    elif rebuild.endpoint and changes.editor.value("datastore-endpoint") is not None:
        changes.set("datastore-endpoint", rebuild.endpoint)


def _rewrite_server_settings(machine: NewNode, rebuild: RebuildSettings, changes: _ChangeLog) -> None:
    editor = changes.editor
    for key in ("cluster-reset", "cluster-reset-restore-path"):
        changes.remove(key, "it applies to a single start only")
    _rewrite_datastore(rebuild, changes)
    if machine.join or not rebuild.etcd:
        changes.remove("cluster-init", "this server joins" if machine.join else "the datastore is not embedded etcd")
    elif not editor.is_enabled("cluster-init"):
        changes.set("cluster-init", True)  # noqa: FBT003 - the setting's value
    if editor.is_enabled("etcd-s3"):
        changes.set("etcd-s3", False)  # noqa: FBT003 - the setting's value
        changes.note("snapshots to S3 are off to keep them apart from the old cluster's: re-enable etcd-s3 later")
    names = editor.value("tls-san")
    changes.editor.replace(lambda key, value: rebuild.names.get(value, value) if key == "tls-san" else value)
    added = editor.extend("tls-san", [machine.name, *machine.addresses])
    if added:
        changes.note(f"tls-san now includes {', '.join(added)}")
    if names != editor.value("tls-san") and not added:
        changes.note("tls-san now uses the new node names")


def _add_labels_and_taints(old: OldNode, changes: _ChangeLog) -> dict[str, str]:
    """Add the old node's labels and taints to the configuration, and return the labels that need the API."""
    configured, through_api = split_labels(old.labels)
    for key, values in (
        ("node-label", label_settings(configured)),
        ("node-taint", taint_settings(old.taints)),
    ):
        added = changes.editor.extend(key, _unconfigured(values, changes.editor.value(key)))
        if added:
            changes.note(f"{key} now includes {', '.join(added)} from the old node")
    if through_api:
        changes.note(f"labels to be set through the API: {', '.join(label_settings(through_api))}")
    return through_api


def _unconfigured(values: Iterable[str], configured: Iterable[str]) -> list[str]:
    """Return the values whose key (and taint effect) is not configured yet. Configured values win."""
    keys = {_key_and_effect(value) for value in configured}
    return [value for value in values if _key_and_effect(value) not in keys]


def _key_and_effect(setting: str) -> tuple[str, str]:
    name, _, value = setting.partition("=")
    return name.partition(":")[0], (value or name).rpartition(":")[2] if ":" in setting else ""


def split_labels(labels: Mapping[str, str]) -> tuple[dict[str, str], dict[str, str]]:
    """Split a node's labels into those for its configuration and those that only the API can set.

    Pods are scheduled as soon as a node joins, so labels belong in the configuration wherever NodeRestriction allows
    (k8s.io/kubelet, ``pkg/apis/well_known_labels.go``). Automatic labels are dropped.
    """
    configured: dict[str, str] = {}
    through_api: dict[str, str] = {}
    for name, value in sorted(labels.items()):
        domain = name.rpartition("/")[0]
        if name in _AUTOMATIC_LABELS or _is_in_domains(domain, _AUTOMATIC_DOMAINS):
            continue
        allowed = (
            name in _ALLOWED_LABELS
            or not _is_in_domains(domain, _RESTRICTED_DOMAINS)
            or _is_in_domains(domain, _ALLOWED_DOMAINS)
        )
        (configured if allowed and domain != _UPGRADE_PLANS else through_api)[name] = value
    return configured, through_api


def _is_in_domains(domain: str, parents: Iterable[str]) -> bool:
    return any(domain == parent or domain.endswith(f".{parent}") for parent in parents)


def label_settings(labels: Mapping[str, str]) -> list[str]:
    """Format labels as ``node-label`` values."""
    return [f"{name}={value}" for name, value in sorted(labels.items())]


def taint_settings(taints: Iterable[Mapping[str, str]]) -> list[str]:
    """Format taints as ``node-taint`` values, dropping transient ones."""
    return [
        f"{taint['key']}={taint.get('value') or ''}:{taint['effect']}"
        for taint in taints
        if not _is_in_domains(taint["key"].rpartition("/")[0], _TRANSIENT_TAINT_DOMAINS)
    ]
