"""Rewriting an old node's k3s configuration for the machine that replaces it.

A rebuild does this in memory for each machine, before it writes the files. ``machine.join`` is the address of the first
k3s server, and is empty for that server itself. ``rebuild.fresh`` means that the cluster is rebuilt from manifests,
with a new token and an empty datastore. ``rebuild.etcd`` means that the new datastore is embedded etcd.

The ``tls`` and ``cred`` directories are not copied: k3s restores them from the datastore, and refuses to start if it
finds newer files that differ. Sources: docs.k3s.io (cli/server, cli/agent, cli/token, installation/configuration,
datastore/backup-restore).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import KW_ONLY, dataclass, field
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from drkit.cluster import k3s
from drkit.cluster.views.nodes import HOSTNAME_LABEL
from drkit.common.text_format import join_host_port
from drkit.restore.rebuild.node_replacement import (
    OldNode,
    RebuildSettings,
    address_replacer,
    describe_skipped_files,
    inherited_files,
    is_stale_token,
)
from drkit.sources.k3s.config_editor import K3sConfigEditor, as_list
from drkit.sources.k3s.etcd_hosts.settings import CLIENT_SETTINGS
from drkit.sources.k3s.file_archive import NodeFile
from drkit.sources.k3s.network import tailscale
from drkit.target.isolation.machines import RESOLV_CONF
from drkit.target.machines import NewNode, ip_family

_SECRET_KEYS = frozenset(
    {"token", "agent-token", "datastore-endpoint", "vpn-auth", "etcd-s3-access-key", "etcd-s3-secret-key"}
)
"""Settings whose values must not appear in notes."""
_SERVER_TOKEN_KEYS = ("token", "token-file")
_AGENT_TOKEN_KEYS = ("agent-token", "agent-token-file")
_DATASTORE_KEYS = ("datastore-endpoint", "datastore-cafile", "datastore-certfile", "datastore-keyfile")
_OWN_ADDRESS_KEYS = ("advertise-address", "bind-address")
_NO_SUBSTITUTION_KEYS = frozenset(
    {"node-label", "node-taint", "node-ip", "node-external-ip", "node-name", "server", *_OWN_ADDRESS_KEYS}
)
"""Settings in which old addresses are not replaced as text.

Most of them are set one by one. Replacing them again would be wrong if the machine has the old address of another node.
"""
_PROVIDER_ID = "provider-id="
"""A kubelet argument that hetzner-k3s sets in clusters without a private network."""
_MACHINE_INDEPENDENT_ADDRESSES = frozenset({"0.0.0.0", "::", "127.0.0.1", "::1"})  # noqa: S104 - only compared

_RESTRICTED_DOMAINS = ("kubernetes.io", "k8s.io")
"""In these domains, a kubelet may set only the labels of ``_ALLOWED_DOMAINS`` and ``_ALLOWED_LABELS``."""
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
        HOSTNAME_LABEL,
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
        kubeconfig: the path of a k3s server's admin kubeconfig.
        labels: the labels to set through the API once the node has joined.
        flannel: whether k3s provides the pod network. A k3s server's setting applies to all nodes.
        notes: messages about what was changed or could not be parsed.
        withheld_files: a rehearsal's static pods. No gate can hold these, so they are written after the proof.
    """

    files: Mapping[str, NodeFile] = field(repr=False)
    settings: k3s.K3sSettings
    kubeconfig: str
    labels: Mapping[str, str]
    _: KW_ONLY
    flannel: bool
    notes: tuple[str, ...]
    withheld_files: Mapping[str, NodeFile] = field(default_factory=dict, repr=False)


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

    changes.remove("with-node-id", "the restore needs a predictable node name")
    changes.set("node-name", machine.name)
    _rewrite_network(old, machine, rebuild, changes)
    _rewrite_provider_id(machine, changes)
    _rewrite_token(machine, rebuild, changes)
    _rewrite_join(machine, rebuild, changes)
    if machine.role == "server":
        _rewrite_server_settings(machine, rebuild, changes)
    api_labels = _add_labels_and_taints(old, changes)

    settings = k3s.parse_settings({path: file.content for path, file in editor.files().items()}, unit)
    inherited = inherited_files(old, machine, rebuild, settings, editor)

    # This follows the search for referenced files, because the isolation writes its resolv.conf itself.
    withheld = {}
    if rebuild.isolated:
        _replace_cloud_controller(old, changes)
        _rewrite_for_isolation(rebuild, changes)
        static_pods = f"{settings.data_directory}/agent/pod-manifests/"
        withheld = {path: file for path, file in inherited.files.items() if path.startswith(static_pods)}

    files = inherited.files | editor.files()
    for message in (*inherited.notes, *describe_skipped_files(old, files)):
        changes.note(message)

    return NodeSetup(
        files={path: file for path, file in files.items() if path not in withheld},
        withheld_files=withheld,
        settings=settings,
        kubeconfig=editor.text("write-kubeconfig") or k3s.KUBECONFIG,
        labels=api_labels,
        flannel=editor.text("flannel-backend") != "none",
        notes=tuple(changes.notes),
    )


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

        if key in _SECRET_KEYS:
            self.note(f"{key} is set")
        elif before:
            self.note(f"{key} is set to {after}; it was {before}")
        else:
            self.note(f"{key} is set to {after}")

    def remove(self, key: str, reason: str) -> None:
        if self.editor.value(key) is None:
            return

        self.editor.remove(key)
        self.note(f"{key} is removed: {reason}")


def _rewrite_network(old: OldNode, machine: NewNode, rebuild: RebuildSettings, changes: _ChangeLog) -> None:
    # The VPN comes first, because node-ip depends on whether the node still has one.
    _rewrite_vpn(rebuild, changes)
    _rewrite_node_ip(old, machine, changes)
    _rewrite_external_ip(machine, changes)
    _rewrite_flannel_interface(machine, changes)
    _rewrite_own_addresses(old, machine, changes)
    _replace_other_addresses(rebuild.addresses, changes)


def _rewrite_vpn(rebuild: RebuildSettings, changes: _ChangeLog) -> None:
    if rebuild.isolated:
        for key in tailscale.SETTINGS:
            changes.remove(key, "a rehearsal stays out of the tailnet")

    vpn_auth = changes.editor.text("vpn-auth")
    if vpn_auth and rebuild.tailscale_key:
        changes.set("vpn-auth", tailscale.with_key(vpn_auth, rebuild.tailscale_key))


def _replace_cloud_controller(old: OldNode, changes: _ChangeLog) -> None:
    """Use the cloud controller of k3s, which needs no provider. Nodes stay tainted until one has set them up."""
    if changes.editor.is_enabled("disable-cloud-controller"):
        changes.remove("disable-cloud-controller", "the provider's cloud controller is blocked in a rehearsal")

        # The provider's controller still starts, and listens on the same port of the host (k3s-io/k3s#6554).
        changes.editor.extend("kube-cloud-controller-manager-arg", ["secure-port=0"])

    # Pods may select nodes by the labels that the blocked controllers would set.
    labels = {name: value for name, value in old.labels.items() if _is_in_domains(name, _AUTOMATIC_DOMAINS)}
    _add_unconfigured("node-label", label_settings(labels), changes)


def _rewrite_for_isolation(rebuild: RebuildSettings, changes: _ChangeLog) -> None:
    editor = changes.editor
    changes.set("resolv-conf", RESOLV_CONF)

    replaced = ("cloud-provider=", "resolv-conf=", _PROVIDER_ID)
    arguments = [argument for argument in editor.value("kubelet-arg") if not argument.lstrip("-").startswith(replaced)]
    changes.set("kubelet-arg", arguments)

    if rebuild.needs_local_path:
        disabled = [name.strip() for name in editor.text("disable").split(",")]
        changes.set("disable", [name for name in disabled if name != "local-storage"])


def _rewrite_node_ip(old: OldNode, machine: NewNode, changes: _ChangeLog) -> None:
    """Set ``node-ip`` in the IP families that the old node had. Only a node in a tailnet may stay without it."""
    editor = changes.editor
    is_configured = editor.value("node-ip") is not None
    uses_tailscale = any(editor.value(key) is not None for key in tailscale.SETTINGS)
    if uses_tailscale and not is_configured:
        return

    old_addresses = editor.text("node-ip").split(",") if is_configured else list(old.internal)
    changes.set("node-ip", ",".join(_match_families(machine.internal, old_addresses)))


def _rewrite_external_ip(machine: NewNode, changes: _ChangeLog) -> None:
    editor = changes.editor
    if editor.value("node-external-ip") is None:
        return

    if machine.external:
        old_addresses = editor.text("node-external-ip").split(",")
        changes.set("node-external-ip", ",".join(_match_families(machine.external, old_addresses)))
        return

    changes.remove("node-external-ip", "the machine has no public address")
    if editor.is_enabled("flannel-external-ip"):
        changes.note("flannel-external-ip is unchanged and needs a public address: assign one to the machine")


def _match_families(addresses: tuple[str, ...], old_addresses: Iterable[str]) -> tuple[str, ...]:
    """Return the addresses in the IP families of the old ones, in that order, or all if none match."""
    matching: list[str] = []
    for old_address in old_addresses:
        family = ip_family(old_address.strip())
        matching += [address for address in addresses if ip_family(address) == family]

    return tuple(matching) or addresses


def _rewrite_flannel_interface(machine: NewNode, changes: _ChangeLog) -> None:
    editor = changes.editor
    if editor.value("flannel-iface") is None:
        return

    if machine.interface:
        changes.set("flannel-iface", machine.interface)
    else:
        changes.note(f"flannel-iface stays {editor.text('flannel-iface')}: the machine's interface is unknown")


def _rewrite_own_addresses(old: OldNode, machine: NewNode, changes: _ChangeLog) -> None:
    for key in _OWN_ADDRESS_KEYS:
        value = changes.editor.text(key)
        suits_machine = not value or value in _MACHINE_INDEPENDENT_ADDRESSES or value in machine.addresses

        if replacement := _map_address(value, old, machine):
            changes.set(key, replacement)
        elif not suits_machine:
            changes.note(f"{key} stays {value}, which was not an address of the old node")


def _map_address(value: str, old: OldNode, machine: NewNode) -> str:
    """Return the replacement for one of the old node's addresses, or an empty string."""
    if value in old.internal:
        return _first_in_family_of(value, machine.internal)
    if value in old.external:
        return _first_in_family_of(value, (*machine.external, *machine.internal))
    return ""


def _first_in_family_of(old_address: str, candidates: Iterable[str]) -> str:
    return next((address for address in candidates if ip_family(address) == ip_family(old_address)), "")


def _replace_other_addresses(new_addresses: Mapping[str, str], changes: _ChangeLog) -> None:
    """Replace old addresses in all other settings, such as component arguments."""
    replace_addresses = address_replacer(new_addresses)
    new_values: dict[str, set[str]] = {}

    def change(key: str, value: str) -> str:
        if key in _NO_SUBSTITUTION_KEYS:
            return value

        updated = replace_addresses(value)
        if updated != value:
            new_values.setdefault(key, set()).add(updated)
        return updated

    changes.editor.replace(change)

    for key, values in new_values.items():
        detail = "" if key in _SECRET_KEYS else f": {', '.join(sorted(values))}"
        changes.note(f"{key} now uses the new addresses{detail}")


def _rewrite_provider_id(machine: NewNode, changes: _ChangeLog) -> None:
    """Replace the provider id, because a cloud controller deletes a Node whose machine no longer exists."""
    old_arguments = changes.editor.value("kubelet-arg")
    arguments = [argument for argument in old_arguments if not argument.lstrip("-").startswith(_PROVIDER_ID)]
    if arguments == old_arguments:
        return

    if machine.provider_id:
        arguments.append(f"{_PROVIDER_ID}{machine.provider_id}")
    changes.set("kubelet-arg", arguments)


def _rewrite_token(machine: NewNode, rebuild: RebuildSettings, changes: _ChangeLog) -> None:
    if rebuild.fresh:
        for key in ("token-file", *_AGENT_TOKEN_KEYS):
            changes.remove(key, "the new cluster has its own token")
        changes.set("token", rebuild.token)
    elif machine.role == "server" and is_stale_token(changes.editor.text("token"), rebuild.token):
        changes.set("token", rebuild.token)


def _rewrite_join(machine: NewNode, rebuild: RebuildSettings, changes: _ChangeLog) -> None:
    """Set the k3s server to join, and a token if the node has none to join with."""
    if not machine.join:
        changes.remove("server", "it is the first k3s server")
        return

    old_url = changes.editor.text("server")
    old_host = _host(old_url)

    # k3s servers that share an external datastore find each other there.
    needs_url = machine.role == "agent" or rebuild.etcd
    if old_url or needs_url:
        address = _join_address(old_host, machine, rebuild)
        port = _join_port(old_url, machine, rebuild)
        changes.set("server", f"https://{join_host_port(address, port)}")

    if old_url and old_host not in rebuild.addresses:
        changes.note(
            f"the old node joined through {old_url}: switch back once that address points to the new k3s servers"
        )

    token_keys = list(_SERVER_TOKEN_KEYS)
    if machine.role == "agent":
        token_keys.extend(_AGENT_TOKEN_KEYS)
    if not any(changes.editor.value(key) for key in token_keys):
        changes.set("token", rebuild.token)


def _join_address(old_host: str, machine: NewNode, rebuild: RebuildSettings) -> str:
    """Return the first k3s server's address.

    A node that joined through a public address gets a public one again, because it may have no private route.
    """
    was_public = any(old_host in old.external and old_host not in old.internal for old, _ in rebuild.pairs)
    first_server = next((new for _, new in rebuild.pairs if machine.join in new.internal), None)
    if first_server is None or not was_public:
        return machine.join

    return _first_in_family_of(old_host, first_server.external) or machine.join


def _join_port(old_url: str, machine: NewNode, rebuild: RebuildSettings) -> int:
    """Return the first k3s server's own port: the old URL may have been a load balancer's."""
    for old, new in rebuild.pairs:
        if machine.join in new.internal:
            return k3s.parse_settings(old.contents).supervisor_port

    return _port(old_url)


def _host(url: str) -> str:
    try:
        return urlsplit(url).hostname or ""
    except ValueError:
        return ""


def _port(url: str) -> int:
    try:
        return urlsplit(url).port or k3s.API_PORT
    except ValueError:
        return k3s.API_PORT


def _rewrite_server_settings(machine: NewNode, rebuild: RebuildSettings, changes: _ChangeLog) -> None:
    for key in ("cluster-reset", "cluster-reset-restore-path"):
        changes.remove(key, "it applies to a single start only")

    _rewrite_datastore(rebuild, changes)

    if machine.join:
        changes.remove("cluster-init", "this k3s server joins")
    elif not rebuild.etcd:
        changes.remove("cluster-init", "the datastore is not embedded etcd")
    elif not changes.editor.is_enabled("cluster-init"):
        changes.set("cluster-init", value=True)

    if changes.editor.is_enabled("etcd-s3") and not rebuild.is_same_cluster:
        changes.set("etcd-s3", value=False)
        changes.note("snapshots to S3 are off to keep them apart from the old cluster's: re-enable etcd-s3 later")

    _rewrite_tls_san(machine, rebuild, changes)


def _rewrite_datastore(rebuild: RebuildSettings, changes: _ChangeLog) -> None:
    if rebuild.fresh:
        for key in _DATASTORE_KEYS:
            changes.remove(key, "that datastore holds the old cluster's objects")
    elif rebuild.external_etcd:
        changes.set("datastore-endpoint", rebuild.external_etcd.endpoint)
        for key, value in CLIENT_SETTINGS.items():
            changes.set(key, value)
    elif rebuild.endpoint and changes.editor.value("datastore-endpoint") is not None:
        changes.set("datastore-endpoint", rebuild.endpoint)


def _rewrite_tls_san(machine: NewNode, rebuild: RebuildSettings, changes: _ChangeLog) -> None:
    """Make the API server's certificate valid for the new node names, the machine and its load balancers."""

    def rename_node(key: str, value: str) -> str:
        return rebuild.names.get(value, value) if key == "tls-san" else value

    editor = changes.editor
    before = editor.value("tls-san")
    editor.replace(rename_node)
    added = editor.extend("tls-san", [machine.name, *machine.addresses, *rebuild.api_addresses])

    if added:
        changes.note(f"tls-san now includes {', '.join(added)}")
    elif editor.value("tls-san") != before:
        changes.note("tls-san now uses the new node names")


def _add_labels_and_taints(old: OldNode, changes: _ChangeLog) -> dict[str, str]:
    """Add the old node's labels and taints to the configuration, and return the labels that need the API."""
    labels = split_labels(old.labels)
    _add_unconfigured("node-label", label_settings(labels.configured), changes)
    _add_unconfigured("node-taint", taint_settings(old.taints), changes)

    if labels.through_api:
        changes.note(f"labels to be set through the API: {', '.join(label_settings(labels.through_api))}")
    return labels.through_api


def _add_unconfigured(setting: str, values: Iterable[str], changes: _ChangeLog) -> None:
    """Add the labels or taints whose key and effect are not configured yet. Configured values win."""
    configured = {_key_and_effect(value) for value in changes.editor.value(setting)}
    missing = [value for value in values if _key_and_effect(value) not in configured]

    if added := changes.editor.extend(setting, missing):
        changes.note(f"{setting} now includes {', '.join(added)} from the old node")


def _key_and_effect(text: str) -> tuple[str, str]:
    """Parse a taint, ``KEY=VALUE:EFFECT`` or ``KEY:EFFECT``, or a label, ``KEY=VALUE``, whose effect is empty."""
    before_equals, _, after_equals = text.partition("=")
    key, _, _ = before_equals.partition(":")
    if ":" not in text:
        return key, ""

    _, _, effect = (after_equals or before_equals).rpartition(":")
    return key, effect


class NodeLabels(NamedTuple):
    """A node's labels, by where they are set."""

    configured: dict[str, str]
    through_api: dict[str, str]


def split_labels(labels: Mapping[str, str]) -> NodeLabels:
    """Split a node's labels into those for its configuration and those that only the API can set.

    Pods are scheduled as soon as a node joins, so labels belong in the configuration wherever NodeRestriction allows
    (k8s.io/kubelet, ``pkg/apis/well_known_labels.go``). Automatic labels are dropped.
    """
    configured: dict[str, str] = {}
    through_api: dict[str, str] = {}

    for name, value in sorted(labels.items()):
        if name in _AUTOMATIC_LABELS or _is_in_domains(name, _AUTOMATIC_DOMAINS):
            continue

        if _kubelet_may_set(name) and _domain(name) != _UPGRADE_PLANS:
            configured[name] = value
        else:
            through_api[name] = value

    return NodeLabels(configured, through_api)


def _kubelet_may_set(label: str) -> bool:
    if not _is_in_domains(label, _RESTRICTED_DOMAINS):
        return True

    return label in _ALLOWED_LABELS or _is_in_domains(label, _ALLOWED_DOMAINS)


def _is_in_domains(key: str, parents: Iterable[str]) -> bool:
    """Return whether the key of a label or taint is in one of these domains, or in a subdomain."""
    domain = _domain(key)
    return any(domain == parent or domain.endswith(f".{parent}") for parent in parents)


def _domain(key: str) -> str:
    domain, _, _ = key.rpartition("/")
    return domain


def label_settings(labels: Mapping[str, str]) -> list[str]:
    """Format labels as ``node-label`` values."""
    return [f"{name}={value}" for name, value in sorted(labels.items())]


def taint_settings(taints: Iterable[Mapping[str, str]]) -> list[str]:
    """Format taints as ``node-taint`` values, dropping transient ones."""
    return [
        f"{taint['key']}={taint.get('value') or ''}:{taint['effect']}"
        for taint in taints
        if not _is_in_domains(taint["key"], _TRANSIENT_TAINT_DOMAINS)
    ]
