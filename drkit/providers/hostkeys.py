"""First boot of a new server: its cloud-config and a host key that is trusted from the first connection.

The provider's API is the only trusted channel to a new server. drkit generates a bootstrap key in memory and never
writes it to disk. A single API call puts the private key into ``user_data`` and the public key into a label, so no
server exists without a known key, even if drkit is killed.

Anything on the server, including pods, can read ``user_data`` from the metadata service
(http://169.254.169.254/hetzner/v1/userdata), and it cannot be changed. The bootstrap key is therefore used only for the
first contact. ``replace_bootstrap_key`` then has the server generate a key that never leaves it.

For ``ssh_keys`` and ``ssh_deletekeys``, see https://docs.cloud-init.io/en/latest/reference/modules.html#ssh.
"""

from __future__ import annotations

import base64
import json
import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from drkit.errors import ProviderFailed
from drkit.masking import register
from drkit.process import tail

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from drkit.cluster.node import Node
    from drkit.providers.port import Provider, Server

KIND = "ssh-ed25519"
LABEL = "drkit-host-key"
FIRST_LABEL = "drkit-first-key"
"""Holds the key from ``user_data`` until the server is known to use its own."""

_KEY_BYTES = 32
_EDGE = "k"
"""Wraps the base64 text, because a label value must start and end with a letter or digit."""
_LABEL_VALUE = re.compile(rf"{_EDGE}[A-Za-z0-9_-]{{43}}{_EDGE}")
_SECONDS = 60.0

# Find sshd's Ed25519 key file and its current public key. In all scripts, "$1" is the public bootstrap key.
_FIND = """set -eu
file=$(/usr/sbin/sshd -T | awk '$1 == "hostkey" && $2 ~ /ed25519/ {print $2; exit}')
now=$(ssh-keygen -y -f "$file" | cut -d ' ' -f 1,2)
"""
_MAKE = (
    _FIND
    + """if [ "$now" = "$1" ]; then
    if [ ! -s "$file.next" ]; then
        rm -f "$file.making" "$file.making.pub"
        ssh-keygen -q -t ed25519 -N '' -C "$(hostname)" -f "$file.making"
        mv "$file.making" "$file.next"
    fi
    now=$(ssh-keygen -y -f "$file.next" | cut -d ' ' -f 1,2)
fi
echo "$now"
"""
)
_SWITCH = (
    _FIND
    + """if [ "$now" = "$1" ]; then
    ssh-keygen -y -f "$file.next" >"$file.pub"
    sync
    mv "$file.next" "$file"
    rm -f "$file.making.pub"
fi
systemctl reload ssh.service || systemctl reload sshd.service
"""
)


@dataclass(frozen=True)
class HostKey:
    """An SSH host key pair in OpenSSH format."""

    public: str
    private: str = field(repr=False)


def generate() -> HostKey:
    """Generate a key pair in memory, and register the private key for redaction."""
    key = Ed25519PrivateKey.generate()
    public = key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()
    private = key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()).decode()
    return HostKey(public, register(private))


def user_data(key: HostKey, **settings: object) -> str:
    """Return a new server's cloud-config: its host key, no login by password, and further ``settings``.

    Login keys are passed through the API's ``ssh_keys``. Without one, Hetzner would email a root password.
    """
    config = {
        **settings,
        "ssh_deletekeys": True,
        "ssh_keys": {"ed25519_private": key.private, "ed25519_public": key.public},
        "ssh_pwauth": False,
    }
    # JSON values are valid YAML.
    return "#cloud-config\n" + "".join(f"{name}: {json.dumps(value)}\n" for name, value in config.items())


def to_label(public: str) -> str:
    """Encode a public key as a label value. Raises ``ValueError`` unless it is an Ed25519 key."""
    kind, _, rest = public.partition(" ")
    blob = base64.b64decode(rest.split()[0], validate=True)
    if kind != KIND or len(blob) != _prefix_length() + _KEY_BYTES:
        raise ValueError(f"{public!r} is not an {KIND} key")
    raw = blob[-_KEY_BYTES:]
    return _EDGE + base64.urlsafe_b64encode(raw).decode().rstrip("=") + _EDGE


def from_label(value: str) -> str:
    """Decode a label value into ``ssh-ed25519 AAAA…``. Raises ``ValueError`` if it is malformed."""
    if not _LABEL_VALUE.fullmatch(value):
        raise ValueError(f"{value!r} is not a host key")
    raw = base64.urlsafe_b64decode(value[1:-1] + "=")
    return f"{KIND} {base64.b64encode(_prefix() + raw).decode()}"


def pinned(labels: Mapping[str, str]) -> tuple[str, ...]:
    """Return the trusted host keys in a server's labels, with the bootstrap key last."""
    values = [labels[name] for name in (LABEL, FIRST_LABEL) if name in labels]
    return tuple(dict.fromkeys(from_label(value) for value in values if _LABEL_VALUE.fullmatch(value)))


def labels(keys: Sequence[str]) -> dict[str, str]:
    """Return the labels for a server's own key, optionally followed by its bootstrap key."""
    return {name: to_label(key) for name, key in zip((LABEL, FIRST_LABEL), keys, strict=False)}


def _prefix() -> bytes:
    """Return the bytes that precede the raw key in the SSH wire format (RFC 8709)."""
    return len(KIND).to_bytes(4, "big") + KIND.encode() + _KEY_BYTES.to_bytes(4, "big")


def _prefix_length() -> int:
    return len(_prefix())


def settle(provider: Provider, server: Server, node: Node, believe: Callable[[Server], None]) -> Server:
    """Make a new server generate and use its own host key, unless it already does.

    This can be interrupted and repeated: the server's labels always include the key in use.

    Args:
        node: the SSH connection to the server.
        trust: makes that connection accept the given server's host keys.

    Raises:
        NodeUnreachable: the server is unreachable.
        ProviderFailed: the key could not be replaced.
    """
    if not server.first_key:
        return server
    bootstrap_key = server.host_keys[-1]
    own_key = _run(node, _MAKE, bootstrap_key).strip()
    with_both_keys = provider.pin(server, (own_key, bootstrap_key))
    believe(with_both_keys)
    _run(node, _SWITCH, bootstrap_key)
    updated = provider.pin(with_both_keys, (own_key,))
    believe(updated)
    return updated


def _run(node: Node, script: str, first: str) -> str:
    result = node.run(["sh", "-c", script, "sh", first], deadline=_SECONDS)
    if result.status != 0:
        raise ProviderFailed(
            f"{node.name}: cannot replace the bootstrap host key\n{tail(result.stderr)}",
            "use an image that has OpenSSH with an Ed25519 host key, such as Debian or Ubuntu",
        )
    return result.stdout.decode(errors="replace")
