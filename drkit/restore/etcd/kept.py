"""The files beside its configuration that a machine gets from the node whose place it takes, and the token. Pure."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import TYPE_CHECKING

from drkit.cluster import k3s, referenced_files
from drkit.datastore.look import identity_key
from drkit.errors import WrongKey
from drkit.masking import register
from drkit.posture.owned import PREFIX
from drkit.restore.etcd.values import File

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from drkit.restore.etcd.configuration import Configuration
    from drkit.restore.etcd.values import Machine, Old, Rebuild

PACKAGED = frozenset(
    {"ccm.yaml", "coredns.yaml", "local-storage.yaml", "rolebindings.yaml", "runtimes.yaml", "traefik.yaml"}
)
"""Files in ``server/manifests`` that k3s writes itself at every start (k3s: directory manifests)."""
_PACKAGED_DIRECTORIES = ("metrics-server/", "gateway-api-crd/")
_DEPLOYED = (".yaml", ".yml", ".json")
HELD = b"suspended by drkit restore until the data is loaded\n"
"""Identifies the ``.skip`` files that drkit wrote. k3s does not deploy a manifest that has such a file."""
_HETZNER_RESOLVERS = b"nameserver 185.12.64.1\nnameserver 185.12.64.2\n"
_NOT_THE_USERS = ("/server/", "/agent/", "/etc/rancher/", "/systemd/system/")


def replacing(moved: Mapping[str, str]) -> Callable[[str], str]:
    """Return a function that replaces old IP addresses in a text, matching complete addresses only."""
    if not moved:
        return lambda text: text
    alternatives = "|".join(
        rf"(?<![0-9A-Fa-f:]){re.escape(address)}(?![0-9A-Fa-f:])"
        if ":" in address
        else rf"(?<![0-9.]){re.escape(address)}(?![0-9]|\.[0-9])"
        for address in moved
    )
    pattern = re.compile(alternatives)
    return lambda text: pattern.sub(lambda match: moved[match[0]], text)


def kept(
    old: Old, machine: Machine, rebuild: Rebuild, settings: k3s.Settings, told: Configuration
) -> tuple[dict[str, File], list[str]]:
    """Return the tokens, manifests and referenced files that a new node inherits, and notes on the changes."""
    server = settings.server_directory
    static_pods = f"{settings.data_directory}/agent/pod-manifests/"
    restored = {path: file for path, file in old.files.items() if path.startswith(static_pods)}
    if machine.role == "server" and not rebuild.fresh:
        restored[f"{server}/token"] = File(f"{rebuild.token.strip()}\n".encode())
        if f"{server}/agent-token" in old.files:
            restored[f"{server}/agent-token"] = old.files[f"{server}/agent-token"]
    if machine.role == "server":
        restored |= _manifests(old.files, f"{server}/manifests/")
    tokens = _token_files(old, machine, rebuild.token, settings, told)
    unit = k3s.SERVER_UNIT if machine.role == "server" else k3s.AGENT_UNIT
    referenced, notes = _referenced({**old.files, **told.files(), **tokens}, unit, rebuild.addresses)
    notes += [f"{path} was missing or outdated: it now holds the cluster's token" for path in tokens]
    return tokens | referenced | restored, notes


def is_stale(configured: str, token: str) -> bool:
    """Return whether a token is configured and its secret differs from the cluster's."""
    return bool(configured) and k3s.token_password(configured) != k3s.token_password(token)


def _token_files(
    old: Old, machine: Machine, token: str, settings: k3s.Settings, told: Configuration
) -> dict[str, File]:
    """Return the token files that the archive cannot supply. k3s exits without them, whatever ``token`` says."""
    restored = {}
    if path := told.text("token-file"):
        archived = old.files[path].content.decode(errors="replace") if path in old.files else ""
        if not archived or (machine.role == "server" and is_stale(archived, token)):
            restored[path] = File(f"{token.strip()}\n".encode())
    if (path := told.text("agent-token-file")) and path not in old.files:
        agent_token = old.files.get(f"{settings.server_directory}/agent-token")
        restored[path] = File(f"{k3s.token_password(agent_token.content.decode() if agent_token else token)}\n".encode())
    return restored


def _referenced(files: Mapping[str, File], unit: str, moved: Mapping[str, str]) -> tuple[dict[str, File], list[str]]:
    """Return the files that the settings name, with new addresses in text files, and notes for the user."""
    referenced = referenced_files.find({path: file.content for path, file in files.items()}, unit)
    restored, notes = {}, []
    for path in sorted(referenced.present):
        restored[path] = file = files[path]
        content = replacing(moved)(file.content.decode(errors="surrogateescape")).encode(errors="surrogateescape")
        if content != file.content and b"\0" not in content:
            restored[path] = replace(file, content=content)
            notes.append(f"{path} now uses the new addresses")
    for reference in referenced.missing:
        remedy = "copy it to the server"
        if reference.is_resolver:
            restored[reference.path] = File(_HETZNER_RESOLVERS, 0o644)
            remedy = "unless the server has it, it is written with Hetzner's resolvers"
        notes.append(f"{reference.setting} refers to {reference.path}, which was not backed up: {remedy}")
    for reference in referenced.references:
        if reference.is_resolver and reference.path in restored:
            # If the new server has this file, its own name servers are more likely to work.
            restored[reference.path] = replace(restored[reference.path], overwrite=False)
    return restored, notes


def _manifests(files: Mapping[str, File], directory: str) -> dict[str, File]:
    """Return the user's manifests, suspended by ``.skip`` files: their workloads may need the data first.

    k3s applies a ``.skip`` file to its base name in every directory (pkg/deploy/controller.go). So a manifest is not
    suspended if it shares its base name with a packaged one, or with one that replaces a packaged one.
    """
    names = {path: path.removeprefix(directory) for path in files if path.startswith(directory)}
    packaged = {*PACKAGED, *(name for name in names.values() if name.startswith(_PACKAGED_DIRECTORIES))}
    replacements = {name for name in names.values() if name.startswith(PREFIX)}
    needed = {name.rpartition("/")[2] for name in packaged | replacements}
    restored = {}
    for path, name in names.items():
        if name in packaged and not name.endswith(".skip"):
            continue
        restored[path] = files[path]
        if name.lower().endswith(_DEPLOYED) and f"{path}.skip" not in files and name.rpartition("/")[2] not in needed:
            restored[f"{path}.skip"] = File(HELD)
    return restored


def not_restored(old: Old, found: Mapping[str, File]) -> list[str]:
    """Return a note that lists the user's archived files that no setting refers to."""
    skipped = [path for path in old.files if path not in found and not any(part in path for part in _NOT_THE_USERS)]
    return [f"not restored: {', '.join(sorted(skipped))} (drkit restore --only server-files --into DIR)"] if skipped else []


def cluster_token(servers: Iterable[Old], identities: Iterable[str]) -> str:
    """Return the old servers' token that decrypts the datastore's bootstrap data.

    Args:
        bootstrap_keys: the keys of the bootstrap data in the datastore, from the descriptor.

    Raises:
        WrongKey: no token matches.
    """
    keys, has_token = set(identities), False
    for server in servers:
        settings = k3s.settings({path: file.content for path, file in server.files.items()})
        file = server.files.get(f"{settings.server_directory}/token")
        for token in (file.content.decode(errors="replace").strip() if file else "", settings.token):
            if token and identity_key(token) in keys:
                register(k3s.token_password(token))
                return register(token)
            has_token = has_token or bool(token)
    raise WrongKey(
        "the server token in this recovery point does not decrypt the datastore's bootstrap data"
        if has_token
        else "this recovery point has no server token, which is needed to decrypt the datastore's bootstrap data",
        "the token may have changed between backups: choose a point whose server files and datastore are from one run",
    )
