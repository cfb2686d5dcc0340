"""The firewall that hetzner-k3s runs on each node of a cluster without a private network (``use_local_firewall``).

Its script asks an *IP query server* for the addresses of all Hetzner servers in the project, and admits those. It
filters only IPv4, so a restore adds a unit for IPv6.

Source: vitobotta/hetzner-k3s, templates/firewall and src/kubernetes/local_firewall/setup.cr.
"""

from __future__ import annotations

from collections.abc import Collection

UNIT = "firewall.service"
SCRIPT = "/usr/local/bin/firewall.sh"
SSH_NETWORKS = "/etc/allowed-networks-ssh.conf"
"""Lists the networks that may connect to SSH, one on each line."""
FILES = (
    SCRIPT,
    SSH_NETWORKS,
    "/etc/allowed-networks-kubernetes-api.conf",
    f"/etc/systemd/system/{UNIT}",
    "/usr/local/bin/firewall-status",
)
"""The files that make up the firewall. A backup stores them, and a restore installs them."""
ENABLED_LINK = f"/etc/systemd/system/multi-user.target.wants/{UNIT}"
REQUIRED = (SCRIPT, SSH_NETWORKS, ENABLED_LINK)
"""The paths that exist on a node which starts the firewall at boot."""

IPV6_UNIT = "drkit-ipv6-firewall.service"
IPV6_LINK = f"/etc/systemd/system/multi-user.target.wants/{IPV6_UNIT}"


def render_ipv6_unit(ssh_port: int) -> str:
    """Return a unit that refuses TCP from public IPv6 addresses, except to SSH, the web and the node ports."""
    rule = f"INPUT ! -i lo -s 2000::/3 -p tcp --syn -m multiport ! --dports {ssh_port},80,443,30000:32767 -j DROP"

    return f"""[Unit]
Description=Close the ports of k3s over IPv6, which {UNIT} does not filter
ConditionPathExists=/proc/net/if_inet6
After=netfilter-persistent.service
Before=k3s.service k3s-agent.service

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/usr/bin/env ip6tables -w -I {rule}
ExecStop=/usr/bin/env ip6tables -w -D {rule}

[Install]
WantedBy=multi-user.target
"""


def is_enabled(paths: Collection[str]) -> bool:
    """Return whether a node that has these absolute paths starts the firewall at boot."""
    return all(path in paths for path in REQUIRED)
