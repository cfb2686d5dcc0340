"""Old nodes, the new nodes that replace them, and the files that a new node inherits."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import KW_ONLY, dataclass, field, replace
from functools import cached_property
from typing import Any

from drkit.cluster import k3s
from drkit.cluster.addons import OWNED_MANIFEST_PREFIX
from drkit.cluster.kube import fields
from drkit.cluster.nodes import local_firewall
from drkit.cluster.nodes.datastore_type import bootstrap_key_for
from drkit.common.errors import WrongKey
from drkit.common.redaction import register_secret
from drkit.sources.k3s import referenced_files
from drkit.sources.k3s.etcd_hosts.settings import RestoredEtcd
from drkit.sources.k3s.file_archive import NodeFile
from drkit.sources.k3s.network.cni_settings import interface_replacer, rewrite_manifest_file
from drkit.sources.k3s.network.tailscale import with_key
from drkit.sources.k3s.restore.config_editor import K3sConfigEditor
from drkit.target.machines import NewNode, ip_family

PACKAGED_MANIFESTS = frozenset(
    f"{name}.yaml"
    for name in ("ccm", "coredns", "gateway-api-crd", "local-storage", "rolebindings", "runtimes", "traefik")
)
"""Files in ``server/manifests`` that k3s writes itself at every start (k3s: directory manifests)."""
_PACKAGED_DIRECTORIES = ("metrics-server/", "gateway-api-crd/")
_MANIFEST_SUFFIXES = (".yaml", ".yml", ".json")
SKIP_FILE_CONTENT = b"suspended by drkit restore until the data is loaded\n"
"""Identifies the ``.skip`` files that drkit wrote. k3s does not deploy a manifest that has such a file."""
_HETZNER_RESOLVERS = b"nameserver 185.12.64.1\nnameserver 185.12.64.2\n"
KERNEL_PARAMETERS_PATH = "/etc/sysctl.d/90-kubelet.conf"
_KERNEL_PARAMETERS = b"""vm.panic_on_oom=0
vm.overcommit_memory=1
kernel.panic=10
kernel.panic_on_oops=1
kernel.keys.root_maxkeys=1000000
kernel.keys.root_maxbytes=25000000
"""
"""With ``protect-kernel-defaults`` the kubelet exits unless these are set (docs.k3s.io/security/hardening-guide)."""
_PROTECTS_KERNEL = re.compile(rb"""(?m)^[^#\n]*protectKernelDefaults["']?: *true""")
_K3S_MANAGED_PATHS = ("/server/", "/agent/", "/etc/rancher/", "/systemd/system/")


@dataclass(frozen=True)
class OldNode:
    """A node of the backed-up cluster: its topology entry and its files by absolute path."""

    name: str
    labels: Mapping[str, str] = field(default_factory=dict)
    taints: tuple[Mapping[str, str], ...] = ()
    internal: tuple[str, ...] = ()
    external: tuple[str, ...] = ()
    files: Mapping[str, NodeFile] = field(default_factory=dict, repr=False)
    interface: str = ""
    """The interface with its first internal address."""

    @property
    def contents(self) -> dict[str, bytes]:
        """The content of each file, by path."""
        return {path: file.content for path, file in self.files.items()}


@dataclass(frozen=True)
class RebuildSettings:
    """The settings shared by all nodes of a rebuilt cluster.

    Attributes:
        pairs: each old node and its replacement.
        etcd: whether the datastore is embedded etcd.
        endpoint: the new endpoint of an external datastore; empty if unchanged or not applicable.
        fresh: the cluster gets a fresh identity, so the old tokens and datastore settings are dropped.
        external_etcd: the etcd that replaces the old one, with its endpoint and certificates.
        tailscale_key: replaces the key in ``vpn-auth``; empty to keep it.
        without_vpn: the nodes stay out of the tailnet, where they would compete for the routes of the live cluster.
        mesh_files: the configuration of WireGuard, by new node name.
    """

    pairs: tuple[tuple[OldNode, NewNode], ...]
    _: KW_ONLY
    etcd: bool
    token: str = field(repr=False)
    endpoint: str = field(default="", repr=False)
    fresh: bool = False
    external_etcd: RestoredEtcd | None = None
    tailscale_key: str = field(default="", repr=False)
    without_vpn: bool = False
    mesh_files: Mapping[str, Mapping[str, NodeFile]] = field(default_factory=dict, repr=False)

    @property
    def interfaces(self) -> dict[str, str]:
        """A map from old to new interface names. One whose successors differ between the machines is left out."""
        names: dict[str, set[str]] = {}
        for old, machine in self.pairs:
            if old.interface and machine.interface:
                names.setdefault(old.interface, set()).add(machine.interface)
        return {old: min(new) for old, new in names.items() if len(new) == 1}

    def replace_network(self, text: str) -> str:
        """Replace the old nodes' interface names and addresses in a setting of the network plugin."""
        return self._network_replacers[0](self._network_replacers[1](text))

    @cached_property
    def _network_replacers(self) -> tuple[Callable[[str], str], Callable[[str], str]]:
        return interface_replacer(self.interfaces), address_replacer(self.addresses)

    @property
    def addresses(self) -> dict[str, str]:
        """A map from each old address to the new one of the same scope and IP family."""
        mapping: dict[str, str] = {}
        for old, machine in self.pairs:
            for before, after in (
                (old.external, machine.external or machine.internal),
                (old.internal, machine.internal),
            ):
                by_family = {ip_family(address): address for address in reversed(after)}
                mapping |= {
                    address: by_family[ip_family(address)] for address in before if ip_family(address) in by_family
                }
        return mapping

    @property
    def names(self) -> dict[str, str]:
        """A map from old to new node names."""
        return {old.name: machine.name for old, machine in self.pairs}


def find_old_node(topology: Mapping[str, Any], name: str, files: Mapping[str, NodeFile]) -> OldNode:
    """Look a node up in the backed-up topology. An unknown node gets only its name and files."""
    node: Mapping[str, Any] = next((entry for entry in topology.get("nodes", []) if entry["name"] == name), {})

    def addresses(kind: str) -> tuple[str, ...]:
        matching = [entry["address"] for entry in node.get("addresses", []) if entry["type"] == kind]
        return tuple(sorted(matching, key=ip_family))

    interfaces = {
        address.partition("/")[0]: link["name"]
        for link in fields.items(topology, "hosts", name, "interfaces")
        for address in link["addresses"]
    }
    return OldNode(
        name,
        node.get("labels", {}),
        tuple(node.get("taints", [])),
        addresses("InternalIP"),
        addresses("ExternalIP"),
        files,
        next((interfaces[address] for address in addresses("InternalIP") if address in interfaces), ""),
    )


def address_replacer(new_addresses: Mapping[str, str]) -> Callable[[str], str]:
    """Return a function that replaces old IP addresses in a text, matching complete addresses only."""
    if not new_addresses:
        return lambda text: text
    alternatives = "|".join(
        rf"(?<![0-9A-Fa-f:]){re.escape(address)}(?![0-9A-Fa-f:])"
        if ":" in address
        else rf"(?<![0-9.]){re.escape(address)}(?![0-9]|\.[0-9])"
        for address in new_addresses
    )
    pattern = re.compile(alternatives)
    return lambda text: pattern.sub(lambda match: new_addresses[match[0]], text)


def inherited_files(
    old: OldNode, machine: NewNode, rebuild: RebuildSettings, settings: k3s.K3sSettings, editor: K3sConfigEditor
) -> tuple[dict[str, NodeFile], list[str]]:
    """Return the tokens, manifests and referenced files that a new node inherits, and notes on the changes."""
    server = settings.server_directory
    static_pods = f"{settings.data_directory}/agent/pod-manifests/"
    restored = {path: file for path, file in old.files.items() if path.startswith(static_pods)}
    restored |= rebuild.mesh_files.get(machine.name, {})
    if machine.role == "server" and not rebuild.fresh:
        restored[f"{server}/token"] = NodeFile(f"{rebuild.token.strip()}\n".encode())
        if f"{server}/agent-token" in old.files:
            restored[f"{server}/agent-token"] = old.files[f"{server}/agent-token"]
    if machine.role == "server":
        manifests = _suspended_manifests(old.files, f"{server}/manifests/")
        restored |= {path: _with_new_network(file, rebuild) for path, file in manifests.items()}
    tokens = _token_files(old, machine, rebuild.token, settings, editor)
    unit = k3s.SERVER_UNIT if machine.role == "server" else k3s.AGENT_UNIT
    client = rebuild.external_etcd.client_files() if rebuild.external_etcd and machine.role == "server" else {}
    available = {**old.files, **editor.files(), **tokens, **client, **_vpn_file(old, rebuild, editor)}
    referenced, notes = _restore_referenced(available, unit, rebuild.addresses)
    notes += [
        f"{path} now uses the new interface names and addresses"
        for path, file in restored.items()
        if path.startswith(f"{server}/manifests/") and file != old.files.get(path, file)
    ]
    notes += [f"{path} was missing or outdated: it now holds the cluster's token" for path in tokens]
    if _protects_kernel_defaults(editor, referenced.values()):
        restored[KERNEL_PARAMETERS_PATH] = NodeFile(_KERNEL_PARAMETERS, 0o644, overwrite=False)
        notes.append(f"protect-kernel-defaults needs kernel parameters: they are set from {KERNEL_PARAMETERS_PATH}")
    return _shared_heartbeat(rebuild, settings) | tokens | referenced | restored, notes


def _with_new_network(file: NodeFile, rebuild: RebuildSettings) -> NodeFile:
    text = rewrite_manifest_file(file.content.decode(errors="surrogateescape"), rebuild.replace_network)
    return replace(file, content=text.encode(errors="surrogateescape"))


def _vpn_file(old: OldNode, rebuild: RebuildSettings, editor: K3sConfigEditor) -> dict[str, NodeFile]:
    path = editor.text("vpn-auth-file")
    if not rebuild.tailscale_key or path not in old.files:
        return {}
    return {path: NodeFile(with_key(old.files[path].content.decode(errors="replace"), rebuild.tailscale_key).encode())}


def _shared_heartbeat(rebuild: RebuildSettings, settings: k3s.K3sSettings) -> dict[str, NodeFile]:
    """Return another node's fast heartbeat. Hardened servers would keep marking a node without it as lost."""
    return {
        f"{settings.data_directory}/{k3s.HEARTBEAT_DROP_IN}": file
        for old, _ in rebuild.pairs
        for path, file in old.files.items()
        if path.endswith(k3s.HEARTBEAT_DROP_IN)
    }


def _protects_kernel_defaults(editor: K3sConfigEditor, referenced: Iterable[NodeFile]) -> bool:
    arguments = {argument.lstrip("-").removesuffix("=true") for argument in editor.value("kubelet-arg")}
    return (
        editor.is_enabled("protect-kernel-defaults")
        or "protect-kernel-defaults" in arguments
        or any(_PROTECTS_KERNEL.search(file.content) for file in referenced)
    )


def is_stale_token(configured: str, token: str) -> bool:
    """Return whether a token is configured and its secret differs from the cluster's."""
    return bool(configured) and k3s.token_password(configured) != k3s.token_password(token)


def _token_files(
    old: OldNode, machine: NewNode, token: str, settings: k3s.K3sSettings, editor: K3sConfigEditor
) -> dict[str, NodeFile]:
    """Return the token files that the archive cannot supply. k3s exits without them, even if ``token`` is set."""
    restored = {}
    if path := editor.text("token-file"):
        archived = old.files[path].content.decode(errors="replace") if path in old.files else ""
        if not archived or (machine.role == "server" and is_stale_token(archived, token)):
            restored[path] = NodeFile(f"{token.strip()}\n".encode())
    if (path := editor.text("agent-token-file")) and path not in old.files:
        agent_token = old.files.get(f"{settings.server_directory}/agent-token")
        restored[path] = NodeFile(
            f"{k3s.token_password(agent_token.content.decode() if agent_token else token)}\n".encode()
        )
    return restored


def _restore_referenced(
    files: Mapping[str, NodeFile], unit: str, new_addresses: Mapping[str, str]
) -> tuple[dict[str, NodeFile], list[str]]:
    """Return the files that the settings name, with new addresses in text files, and notes for the user."""
    referenced = referenced_files.find_referenced_files({path: file.content for path, file in files.items()}, unit)
    restored = {}
    notes = []
    for path in sorted(referenced.present):
        restored[path] = file = files[path]
        text = file.content.decode(errors="surrogateescape")
        content = address_replacer(new_addresses)(text).encode(errors="surrogateescape")
        if content != file.content and b"\0" not in content:
            restored[path] = replace(file, content=content)
            notes.append(f"{path} now uses the new addresses")
    for reference in referenced.missing:
        remedy = "copy it to the server" if reference.path.startswith("/") else "set it up on the server"
        if reference.is_resolver:
            restored[reference.path] = NodeFile(_HETZNER_RESOLVERS, 0o644)
            remedy = "unless the server has it, it is written with Hetzner's resolvers"
        notes.append(f"{reference.setting} refers to {reference.path}, which was not backed up: {remedy}")
    for reference in referenced.references:
        if reference.is_host_specific and reference.path in restored:
            restored[reference.path] = replace(restored[reference.path], overwrite=False)
    return restored, notes


def _suspended_manifests(files: Mapping[str, NodeFile], directory: str) -> dict[str, NodeFile]:
    """Return the user's manifests, suspended by ``.skip`` files: their workloads may need the data first.

    k3s applies a ``.skip`` file to its base name in every directory (pkg/deploy/controller.go). So a manifest is not
    suspended if it shares its base name with a packaged one, or with one that replaces a packaged one.
    """
    names = {path: path.removeprefix(directory) for path in files if path.startswith(directory)}
    packaged = {*PACKAGED_MANIFESTS, *(name for name in names.values() if name.startswith(_PACKAGED_DIRECTORIES))}
    replacements = {name for name in names.values() if name.startswith(OWNED_MANIFEST_PREFIX)}
    needed = {name.rpartition("/")[2] for name in packaged | replacements}
    restored = {}
    for path, name in names.items():
        if name in packaged and not name.endswith(".skip"):
            continue
        restored[path] = files[path]
        if (
            name.lower().endswith(_MANIFEST_SUFFIXES)
            and f"{path}.skip" not in files
            and name.rpartition("/")[2] not in needed
        ):
            restored[f"{path}.skip"] = NodeFile(SKIP_FILE_CONTENT)
    return restored


def describe_skipped_files(old: OldNode, restored: Mapping[str, NodeFile]) -> list[str]:
    """Return a note that lists the user's archived files that no setting refers to."""
    handled = {*restored, *(local_firewall.FILES if local_firewall.SSH_NETWORKS in old.files else ())}
    skipped = [
        path for path in old.files if path not in handled and not any(part in path for part in _K3S_MANAGED_PATHS)
    ]
    if not skipped:
        return []
    return [f"not restored: {', '.join(sorted(skipped))} (drkit extract --only server-files --output DIR)"]


def find_cluster_token(servers: Iterable[OldNode], bootstrap_keys: Iterable[str]) -> str:
    """Return the old servers' token that decrypts the datastore's bootstrap data.

    Args:
        bootstrap_keys: the keys of the bootstrap data in the datastore, from the descriptor.

    Raises:
        WrongKey: no token matches.
    """
    keys = set(bootstrap_keys)
    has_token = False
    for server in servers:
        settings = k3s.parse_settings(server.contents)
        file = server.files.get(f"{settings.server_directory}/token")
        for token in (file.content.decode(errors="replace").strip() if file else "", settings.token):
            if token and bootstrap_key_for(token) in keys:
                register_secret(k3s.token_password(token))
                return register_secret(token)
            has_token = has_token or bool(token)
    raise WrongKey(
        "the server token in this recovery point does not decrypt the datastore's bootstrap data"
        if has_token
        else "this recovery point has no server token, which is needed to decrypt the datastore's bootstrap data",
        "the token may have changed between backups: choose a point whose server files and datastore are from one run",
    )
