"""First boot of a new machine: its cloud-config, and a host key that is trusted from the first connection.

The provider's API is the only trusted channel to a new machine. drkit generates a *bootstrap key* in memory and never
writes it to disk. A single API call puts the private key into ``user_data`` and the public key into a label, so no
machine exists without a known key, even if drkit is killed.

Anything on the machine, including pods, can read ``user_data`` from the metadata service
(http://169.254.169.254/hetzner/v1/userdata), and it cannot be changed. The bootstrap key is therefore used only for the
first contact. ``replace_bootstrap_key`` then has the machine generate its *own key*, which never leaves it.

The labels always include the key that sshd uses, so the replacement can be interrupted at any point:

    after this step        sshd uses    HOST_KEY_LABEL    BOOTSTRAP_KEY_LABEL
    create the machine     bootstrap    bootstrap         bootstrap
    record the own key     bootstrap    own               bootstrap
    switch sshd            own          own               bootstrap
    forget the old key     own          own               (removed)

For ``ssh_keys`` and ``ssh_deletekeys``, see https://docs.cloud-init.io/en/latest/reference/modules.html#ssh.
"""

from __future__ import annotations

import base64
import ipaddress
import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from drkit.cluster.nodes.base import Node
from drkit.common.errors import ProviderFailed
from drkit.common.process import tail
from drkit.common.redaction import register_secret
from drkit.target.providers.base import (
    ETCD,
    SSH_PORT,
    DesiredMachine,
    DesiredNetwork,
    DesiredResources,
    Provider,
    ProvisionedMachine,
)

KEY_TYPE = "ssh-ed25519"
HOST_KEY_LABEL = "drkit-host-key"
BOOTSTRAP_KEY_LABEL = "drkit-bootstrap-key"
"""Holds the key from ``user_data`` until the machine is known to use its own."""

_KEY_BYTES = 32
_WIRE_PREFIX = len(KEY_TYPE).to_bytes(4) + KEY_TYPE.encode() + _KEY_BYTES.to_bytes(4)
"""The bytes that precede the raw key in the SSH wire format (RFC 8709)."""

_WRAPPER = "k"
"""Stands before and after the base64 text, because a label value must start and end with a letter or digit."""
_LABEL_VALUE = re.compile(rf"{_WRAPPER}[A-Za-z0-9_-]{{43}}{_WRAPPER}")
"""A raw key takes 43 characters of base64."""

_SCRIPT_TIMEOUT_SECONDS = 60.0

# Find sshd's Ed25519 key file and its current public key. In all scripts, "$1" is the public bootstrap key.
_FIND_KEY_SCRIPT = """set -eu
file=$(/usr/sbin/sshd -T | awk '$1 == "hostkey" && $2 ~ /ed25519/ {print $2; exit}')
current=$(ssh-keygen -y -f "$file" | cut -d ' ' -f 1,2)
"""

# Print the public part of the machine's own key. Until the switch, the key waits in "$file.next".
_GENERATE_KEY_SCRIPT = (
    _FIND_KEY_SCRIPT
    + """if [ "$current" = "$1" ]; then
    if [ ! -s "$file.next" ]; then
        rm -f "$file.tmp" "$file.tmp.pub"
        ssh-keygen -q -t ed25519 -N '' -C "$(hostname)" -f "$file.tmp"
        mv "$file.tmp" "$file.next"
    fi
    current=$(ssh-keygen -y -f "$file.next" | cut -d ' ' -f 1,2)
fi
echo "$current"
"""
)

# Move the waiting key into place, unless an earlier attempt has done so.
_SWITCH_KEY_SCRIPT = (
    _FIND_KEY_SCRIPT
    + """if [ "$current" = "$1" ]; then
    ssh-keygen -y -f "$file.next" >"$file.pub"
    sync
    mv "$file.next" "$file"
    rm -f "$file.tmp.pub"
fi
systemctl reload ssh.service || systemctl reload sshd.service
"""
)

# DHCP in private networks sets no default route (since 2025-08-11) and no resolver. The private address may arrive
# late, and a renewed lease may remove the route, so a service sets it in a loop. That works with every network
# manager and interface name.
_DEFAULT_ROUTE = """\
cat >/etc/drkit-default-route.sh <<'END'
while :; do
    ip route replace default via {router}
    grep -qs '^nameserver' /etc/resolv.conf || printf 'nameserver %s\\n' {resolvers} >>/etc/resolv.conf
    sleep 2
done
END
cat >/etc/systemd/system/drkit-default-route.service <<'END'
[Unit]
Description=Default route through the private network
[Service]
ExecStart=/bin/sh /etc/drkit-default-route.sh
[Install]
WantedBy=multi-user.target
END
mkdir -p /etc/systemd/resolved.conf.d
printf '[Resolve]\\nFallbackDNS={resolvers}\\n' >/etc/systemd/resolved.conf.d/drkit.conf
systemctl try-restart --no-block systemd-resolved.service || true
systemctl enable --now --no-block drkit-default-route.service
"""
_RESOLVERS = "185.12.64.1 185.12.64.2"
"""Hetzner's recursive name servers."""

# Make sshd listen on another port. SELinux must allow the port. Ubuntu generates ssh.socket from sshd's configuration,
# so systemd must reload its units.
_RESTART_SSHD = """\
if command -v semanage; then semanage port -a -t ssh_port_t -p tcp {port}; fi
systemctl daemon-reload
systemctl try-restart ssh.socket
systemctl restart ssh.service || systemctl restart sshd.service
"""


@dataclass(frozen=True)
class HostKeyPair:
    """An SSH host key pair in OpenSSH format."""

    public: str
    private: str = field(repr=False)


def generate_host_key() -> HostKeyPair:
    """Generate a key pair in memory, and register the private key for redaction."""
    key = Ed25519PrivateKey.generate()
    public = key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()
    private = key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()).decode()
    return HostKeyPair(public, register_secret(private))


def render_user_data(key: HostKeyPair, /, **settings: object) -> str:
    """Return a new machine's cloud-config: its host key, no login by password, and further ``settings``.

    Login keys are passed through the API's ``ssh_keys``. Without one, Hetzner would email a root password.
    """
    config = {
        **settings,
        "ssh_deletekeys": True,
        "ssh_keys": {"ed25519_private": key.private, "ed25519_public": key.public},
        "ssh_pwauth": False,
    }

    # JSON values are valid YAML.
    lines = [f"{name}: {json.dumps(value, ensure_ascii=False)}\n" for name, value in config.items()]
    return "#cloud-config\n" + "".join(lines)


def cloud_config_settings(
    server: DesiredMachine, network: DesiredNetwork | None, desired: DesiredResources
) -> dict[str, Any]:
    """Return the top-level keys of a machine's cloud-config, apart from its host key.

    These are the settings that must be in force before drkit can log in. A node also gets the user's own.
    Format: https://docs.cloud-init.io/en/latest/reference/modules.html.
    """
    # On MicroOS the last partition is /var. On other images both paths name the root partition.
    config: dict[str, Any] = {"growpart": {"devices": ["/", "/var"]}}

    if server.swap:
        config["swap"] = {"filename": "/var/swapfile", "size": server.swap, "maxsize": server.swap}

    if not server.public_ipv4 and network is not None and network.nat_gateway:
        router = ipaddress.ip_network(network.ip_range)[1]  # the first address of the range
        # Unlike runcmd, bootcmd runs before drkit can log in and download k3s.
        config["bootcmd"] = [_DEFAULT_ROUTE.format(router=router, resolvers=_RESOLVERS)]

    if server.ssh_port not in {None, SSH_PORT}:
        config["write_files"] = [{"path": "/etc/ssh/sshd_config.d/drkit.conf", "content": f"Port {server.ssh_port}\n"}]
        config["runcmd"] = [_RESTART_SSHD.format(port=server.ssh_port)]

    if server.sudo_users:
        # Ubuntu has a group "admin", so a user of that name cannot get a group of its own.
        account = {"sudo": "ALL=(ALL) NOPASSWD:ALL", "shell": "/bin/bash", "no_user_group": True}
        keys = [key.public_key for key in desired.keys]
        config["users"] = [{"name": name, "ssh_authorized_keys": keys, **account} for name in server.sudo_users]
        config["disable_root"] = False

    return config if server.role == ETCD else _merge(config, desired.cloud_config)


def _merge(own: Mapping[str, Any], of_user: Mapping[str, Any]) -> dict[str, Any]:
    """Append the user's lists to drkit's. Any other value of the user replaces that of drkit."""
    merged = dict(own)
    for key, value in of_user.items():
        are_lists = isinstance(value, list) and isinstance(own.get(key), list)
        merged[str(key)] = own[key] + value if are_lists else value

    return merged


def replace_bootstrap_key(
    provider: Provider, server: ProvisionedMachine, node: Node, trust: Callable[[ProvisionedMachine], None]
) -> ProvisionedMachine:
    """Make a new machine generate and use its own host key, unless it already does. Return it with that key.

    This can be interrupted and repeated: the machine's labels always include the key in use.

    Args:
        node: the SSH connection to the machine.
        trust: makes that connection accept the given machine's host keys.

    Raises:
        NodeUnreachable: the machine is unreachable.
        ProviderFailed: the key could not be replaced.
    """
    if not server.has_bootstrap_key:
        return server

    bootstrap_key = server.host_keys[-1]
    own_key = _run_script(node, _GENERATE_KEY_SCRIPT, bootstrap_key).strip()

    with_both_keys = provider.store_host_keys(server, (own_key, bootstrap_key))
    trust(with_both_keys)

    _run_script(node, _SWITCH_KEY_SCRIPT, bootstrap_key)

    with_own_key = provider.store_host_keys(with_both_keys, (own_key,))
    trust(with_own_key)
    return with_own_key


def _run_script(node: Node, script: str, bootstrap_key: str) -> str:
    result = node.run(["sh", "-c", script, "sh", bootstrap_key], deadline=_SCRIPT_TIMEOUT_SECONDS)
    if result.status != 0:
        raise ProviderFailed(
            f"{node.name}: cannot replace the bootstrap host key\n{tail(result.stderr)}",
            "use an image that has OpenSSH with an Ed25519 host key, such as Debian or Ubuntu",
        )

    return result.stdout.decode(errors="replace")


def host_key_labels(keys: Sequence[str]) -> dict[str, str]:
    """Return the labels for a machine's own key, optionally followed by its bootstrap key."""
    label_names = (HOST_KEY_LABEL, BOOTSTRAP_KEY_LABEL)
    return {name: key_to_label(key) for name, key in zip(label_names, keys, strict=False)}


def host_keys_from_labels(labels: Mapping[str, str]) -> tuple[str, ...]:
    """Return the distinct host keys in a machine's labels, with the bootstrap key last. Ignore malformed labels."""
    values = [labels[name] for name in (HOST_KEY_LABEL, BOOTSTRAP_KEY_LABEL) if name in labels]
    keys = [key_from_label(value) for value in values if _LABEL_VALUE.fullmatch(value)]
    return tuple(dict.fromkeys(keys))


def key_to_label(public: str) -> str:
    """Encode ``ssh-ed25519 AAAA…`` as a label value. Only the raw key is kept, because a label has no room for more.

    Raises:
        ValueError: the key is not an Ed25519 key.
    """
    key_type, _, key_and_comment = public.partition(" ")
    wire_format = base64.b64decode(key_and_comment.split()[0], validate=True)
    if key_type != KEY_TYPE or len(wire_format) != len(_WIRE_PREFIX) + _KEY_BYTES:
        raise ValueError(f"{public!r} is not an {KEY_TYPE} key")

    raw_key = wire_format[-_KEY_BYTES:]
    encoded = base64.urlsafe_b64encode(raw_key).decode().rstrip("=")
    return f"{_WRAPPER}{encoded}{_WRAPPER}"


def key_from_label(value: str) -> str:
    """Decode a label value into ``ssh-ed25519 AAAA…``.

    Raises:
        ValueError: the value is malformed.
    """
    if not _LABEL_VALUE.fullmatch(value):
        raise ValueError(f"{value!r} is not a host key")

    encoded = value.removeprefix(_WRAPPER).removesuffix(_WRAPPER)
    raw_key = base64.urlsafe_b64decode(encoded + "=")
    wire_format = _WIRE_PREFIX + raw_key
    return f"{KEY_TYPE} {base64.b64encode(wire_format).decode()}"
