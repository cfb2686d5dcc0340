"""Move the cluster's Floating IPs, and configure them on their new machines.

Hetzner routes the packets to a machine, but its system accepts them only if an interface has the address
(https://docs.hetzner.com/cloud/floating-ips/persistent-configuration/). Each system keeps its network settings in
another format, so a systemd unit adds the addresses: at boot, and whenever the network service restarts.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from ipaddress import ip_interface

from drkit.cluster.nodes.base import Node
from drkit.common import process
from drkit.common.errors import RestoreFailed
from drkit.steps.base import StepCall
from drkit.target.infrastructure import Infrastructure
from drkit.target.machines import TargetMachines
from drkit.target.providers.hetzner.provider import HetznerProvider

UNIT = "drkit-floating-ips.service"

_UNIT_TEXT = """\
[Unit]
Description=Floating IPs that drkit has moved to this machine
Wants=network-online.target
After=network-online.target {network_services}
PartOf={network_services}

[Service]
Type=oneshot
RemainAfterExit=yes
{commands}

[Install]
WantedBy=multi-user.target
"""
_NETWORK_SERVICES = "systemd-networkd.service NetworkManager.service networking.service"
_PUBLIC_INTERFACE = "eth0"
"""Hetzner's metadata has cloud-init give it this name on every image."""
_START = f"systemctl daemon-reload && systemctl enable --quiet {UNIT} && systemctl restart {UNIT}"
_START_SECONDS = 180.0


def move_floating_ips(call: StepCall) -> tuple[str, ...]:
    """Assign and configure the Floating IPs that still exist, and return their addresses."""
    infrastructure = call.context.shared(Infrastructure)
    desired = infrastructure.desired
    if not isinstance(infrastructure.provider, HetznerProvider):
        return ()

    by_machine: defaultdict[str, list[str]] = defaultdict(list)
    for floating_ip in infrastructure.provider.assign_floating_ips(desired):
        by_machine[desired.server(floating_ip.server).node_name] += floating_ip.addresses

    for machine, addresses in by_machine.items():
        _configure(call.context.shared(TargetMachines).node(machine), addresses)
        call.note(f"{machine} has the Floating IP {', '.join(addresses)}; {UNIT} adds it at each boot")

    return tuple(address for addresses in by_machine.values() for address in addresses)


def _configure(node: Node, addresses: Sequence[str]) -> None:
    commands = [
        f"ExecStart=/usr/bin/env ip address replace {ip_interface(address)} dev {_PUBLIC_INTERFACE}"
        for address in addresses
    ]
    text = _UNIT_TEXT.format(network_services=_NETWORK_SERVICES, commands="\n".join(commands))
    node.write(f"/etc/systemd/system/{UNIT}", text.encode(), mode=0o644)

    started = node.run(["sh", "-c", _START], deadline=_START_SECONDS)
    if started.status != 0:
        raise RestoreFailed(
            f"{node.name}: cannot add the Floating IP {', '.join(addresses)}: {process.tail(started.stderr)}",
            f"on that machine, read the reason: journalctl --unit {UNIT}",
        )
