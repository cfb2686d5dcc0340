"""Rewriting an old node's k3s configuration for the machine that replaces it.

The ``tls`` and ``cred`` directories are not copied: k3s restores them from the datastore, and refuses to start if it
finds newer files that differ. Sources: docs.k3s.io (cli/server, cli/agent, cli/token, installation/configuration,
datastore/backup-restore).
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from drkit.cluster import k3s
from drkit.restore.etcd import kept, labels
from drkit.restore.etcd.configuration import Configuration, as_list
from drkit.restore.etcd.values import family, shown

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from drkit.restore.etcd.values import File, Machine, Old, Rebuild

_SECRETS = frozenset(
    {"token", "agent-token", "datastore-endpoint", "vpn-auth", "etcd-s3-access-key", "etcd-s3-secret-key"}
)
_TOKENS = ("token", "token-file", "agent-token", "agent-token-file")
_DATASTORE = ("datastore-endpoint", "datastore-cafile", "datastore-certfile", "datastore-keyfile")
_LEFT_ALONE = frozenset({"node-label", "node-taint", "node-ip", "node-external-ip", "node-name", "server"})
_PROVIDER_ID = "provider-id="
"""A kubelet argument that hetzner-k3s sets in clusters without a private network."""
_ANY = frozenset({"0.0.0.0", "::", "127.0.0.1", "::1"})  # noqa: S104 - only compared


@dataclass(frozen=True)
class Rewritten:
    """The configuration of a new node.

    Attributes:
        files: the files to write, by path.
        settings: the k3s settings that result from these files.
        kubeconfig: the path of a server's admin kubeconfig.
        labels: the labels to set through the API once the node has joined.
        flannel: whether k3s provides the pod network. A server's setting applies to all nodes.
        notes: messages about what was changed or could not be parsed.
    """

    files: Mapping[str, File] = field(repr=False)
    settings: k3s.Settings
    kubeconfig: str
    labels: Mapping[str, str]
    flannel: bool
    said: tuple[str, ...]


def rewrite(old: Old, machine: Machine, rebuild: Rebuild) -> Rewritten:
    """Return the configuration with which ``machine`` replaces ``old``.

    Raises:
        SourceFailed: the old node's files cannot be parsed.
    """
    unit = k3s.SERVER_UNIT if machine.role == "server" else k3s.AGENT_UNIT
    editor = Configuration(old.files, unit)
    changes = _Said(old.name, machine.name, editor)
    if not editor.understood:
        changes.note(f"cannot parse the command line of {unit}.service; check that its flags suit the new machine")
    _addresses(old, machine, rebuild, changes)
    _provider_id(machine, changes)
    _cluster(machine, rebuild, changes)
    if machine.role == "server":
        _server(machine, rebuild, changes)
    through_api = _labels_and_taints(old, changes)
    files = editor.files()
    settings = k3s.settings({path: file.content for path, file in files.items()}, unit)
    inherited, notes = kept.kept(old, machine, rebuild, settings, editor)
    files = inherited | files
    for message in (*notes, *kept.not_restored(old, files)):
        changes.note(message)
    kubeconfig = editor.text("write-kubeconfig") or k3s.KUBECONFIG
    flannel = editor.text("flannel-backend") != "none"
    return Rewritten(files, settings, kubeconfig, through_api, flannel, tuple(changes.sentences))


class _Said:
    """Changes settings and records a note for each change."""

    def __init__(self, old: str, new: str, told: Configuration) -> None:
        self._title = new if old == new else f"{new} (was {old})"
        self.told = told
        self.sentences: list[str] = []

    def note(self, sentence: str) -> None:
        self.sentences.append(f"{self._title}: {sentence}")

    def set(self, key: str, value: Any) -> None:
        before, after = self.told.text(key), ",".join(as_list(value))
        if before == after:
            return
        self.told.set(key, value)
        detail = "" if key in _SECRETS else f" to {after}"
        self.note(f"{key} is set{detail}" + (f"; it was {before}" if before and key not in _SECRETS else ""))

    def remove(self, key: str, why: str) -> None:
        if self.told.value(key) is None:
            return
        self.told.remove(key)
        self.note(f"{key} is removed: {why}")


def _addresses(old: Old, machine: Machine, rebuild: Rebuild, said: _Said) -> None:
    """Set the machine's name, addresses and network interface."""
    editor = said.told
    said.remove("with-node-id", "the restore needs a predictable node name")
    said.set("node-name", machine.name)
    internal = old.internal if editor.value("node-ip") is None else editor.text("node-ip").split(",")
    if _vpn(editor):
        said.note("the node connects through a VPN: the VPN client must be installed and its key must be valid")
    else:
        said.set("node-ip", shown(_of_families(machine.internal, internal)))
    if editor.value("node-external-ip") is not None:
        external = _of_families(machine.external, editor.text("node-external-ip").split(","))
        if machine.external:
            said.set("node-external-ip", shown(external))
        else:
            said.remove("node-external-ip", "the machine has no public address")
            if editor.on("flannel-external-ip"):
                said.note("flannel-external-ip is unchanged and needs a public address: assign one to the machine")
    if editor.value("flannel-iface") is not None and machine.interface:
        said.set("flannel-iface", machine.interface)
    elif editor.value("flannel-iface") is not None:
        said.note(f"flannel-iface stays {editor.text('flannel-iface')}: the machine's interface is unknown")
    for key in ("advertise-address", "bind-address"):
        value = editor.text(key)
        replacement = _own(value, old, machine)
        if replacement:
            said.set(key, replacement)
        elif value and value not in _ANY and value not in machine.addresses:
            said.note(f"{key} stays {value}, which was not an address of the old node")
    _replace_addresses(rebuild.addresses, said)


def _provider_id(machine: Machine, said: _Said) -> None:
    """Replace the provider id, because a cloud controller deletes a Node whose server no longer exists."""
    arguments = said.told.value("kubelet-arg")
    others = [argument for argument in arguments if not argument.startswith(_PROVIDER_ID)]
    if len(others) < len(arguments):
        replacement = [f"{_PROVIDER_ID}{machine.provider_id}"] if machine.provider_id else []
        said.set("kubelet-arg", [*others, *replacement])


def _vpn(told: Configuration) -> bool:
    return any(told.value(key) is not None for key in ("vpn-auth", "vpn-auth-file"))


def _of_families(now: tuple[str, ...], before: Iterable[str]) -> tuple[str, ...]:
    """Return the addresses in the IP families of ``before``, in that order, or all if none match."""
    families = [family(address.strip()) for address in before]
    return tuple(address for kind in families for address in now if family(address) == kind) or now


def _own(value: str, old: Old, machine: Machine) -> str:
    """Return the replacement for one of the old node's addresses, or an empty string."""
    if value in old.internal:
        return next((address for address in machine.internal if family(address) == family(value)), "")
    if value in old.external:
        return next((address for address in (*machine.external, *machine.internal) if family(address) == family(value)), "")
    return ""


def _replace_addresses(moved: Mapping[str, str], said: _Said) -> None:
    """Replace old addresses in all other settings, such as component arguments."""
    changed: dict[str, set[str]] = {}
    replace = kept.replacing(moved)

    def change(key: str, value: str) -> str:
        updated = value if key in _LEFT_ALONE else replace(value)
        if updated != value:
            changed.setdefault(key, set()).add(updated)
        return updated

    said.told.replace(change)
    for key, values in changed.items():
        detail = "" if key in _SECRETS else f": {', '.join(sorted(values))}"
        said.note(f"{key} now uses the new addresses{detail}")


def _cluster(machine: Machine, rebuild: Rebuild, said: _Said) -> None:
    """Set the server to join and the token."""
    editor = said.told
    before = editor.text("server")
    if rebuild.fresh:
        for key in _TOKENS[1:]:
            said.remove(key, "the new cluster has its own token")
        said.set("token", rebuild.token)
    elif machine.role == "server" and kept.is_stale(editor.text("token"), rebuild.token):
        said.set("token", rebuild.token)
    if not machine.join:
        said.remove("server", "it is the first server")
        return
    # Servers that share an external datastore find each other there.
    if before or machine.role == "agent" or rebuild.etcd:
        join = _way_in(_host(before), machine, rebuild)
        host = f"[{join}]" if family(join) == 6 else join  # noqa: PLR2004 - IPv6
        said.set("server", f"https://{host}:{_join_port(before, machine, rebuild)}")
    if before and _host(before) not in rebuild.addresses:
        said.note(f"the old node joined through {before}: switch back once that address points to the new servers")
    if not any(editor.value(key) for key in (_TOKENS if machine.role == "agent" else _TOKENS[:2])):
        said.set("token", rebuild.token)


def _way_in(before: str, machine: Machine, rebuild: Rebuild) -> str:
    """Return the first server's address. A node that joined through a public one may have no private route."""
    was_public = any(before in old.external and before not in old.internal for old, _ in rebuild.pairs)
    first = next((node for _, node in rebuild.pairs if machine.join in node.internal), None)
    public = first.external if first is not None and was_public else ()
    return next((address for address in public if family(address) == family(before)), machine.join)


def _join_port(before: str, machine: Machine, rebuild: Rebuild) -> int:
    """Return the first server's own port: the old URL may have been a load balancer's."""
    for old, new in rebuild.pairs:
        if machine.join in new.internal:
            return k3s.settings({path: file.content for path, file in old.files.items()}).supervisor_port
    return _port(before)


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


def _server(machine: Machine, rebuild: Rebuild, said: _Said) -> None:
    editor = said.told
    for key in ("cluster-reset", "cluster-reset-restore-path"):
        said.remove(key, "it applies to a single start only")
    for key in _DATASTORE if rebuild.fresh else ():
        said.remove(key, "that datastore holds the old cluster's objects")
    if machine.join or not rebuild.etcd:
        said.remove("cluster-init", "this server joins" if machine.join else "the datastore is not embedded etcd")
    elif not editor.on("cluster-init"):
        said.set("cluster-init", True)  # noqa: FBT003 - the setting's value
    if editor.on("etcd-s3"):
        said.set("etcd-s3", False)  # noqa: FBT003 - the setting's value
        said.note("snapshots to S3 are off to keep them apart from the old cluster's: re-enable etcd-s3 later")
    if rebuild.endpoint and editor.value("datastore-endpoint") is not None:
        said.set("datastore-endpoint", rebuild.endpoint)
    names = editor.value("tls-san")
    said.told.replace(lambda key, value: rebuild.names.get(value, value) if key == "tls-san" else value)
    added = editor.extend("tls-san", [machine.name, *machine.addresses])
    if added:
        said.note(f"tls-san now includes {', '.join(added)}")
    if names != editor.value("tls-san") and not added:
        said.note("tls-san now uses the new node names")


def _labels_and_taints(old: Old, said: _Said) -> dict[str, str]:
    """Add the old node's labels and taints to the configuration, and return the labels that need the API."""
    configured, through_api = labels.divided(old.labels)
    for key, values in (
        ("node-label", labels.label_settings(configured)),
        ("node-taint", labels.taint_settings(old.taints)),
    ):
        added = said.told.extend(key, _missing(values, said.told.value(key)))
        if added:
            said.note(f"{key} now includes {', '.join(added)} from the old node")
    if through_api:
        said.note(f"labels to be set through the API: {', '.join(labels.label_settings(through_api))}")
    return through_api


def _missing(values: Iterable[str], there: Iterable[str]) -> list[str]:
    """Return the values whose key (and taint effect) is not configured yet. Configured values win."""
    keys = {_identity(value) for value in there}
    return [value for value in values if _identity(value) not in keys]


def _identity(setting: str) -> tuple[str, str]:
    name, _, value = setting.partition("=")
    return name.partition(":")[0], (value or name).rpartition(":")[2] if ":" in setting else ""
