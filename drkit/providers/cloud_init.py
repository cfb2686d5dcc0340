"""The cloud-config settings of a new Hetzner server, apart from its host key. Pure.

Hetzner does not return a server's ``user_data``. These are the settings from it that clusters made by kube-hetzner
and hetzner-k3s depend on. Format: https://docs.cloud-init.io/en/latest/reference/modules.html.
"""

from __future__ import annotations

import ipaddress
from typing import TYPE_CHECKING, Any

from drkit.providers.port import SSH_PORT

if TYPE_CHECKING:
    from drkit.providers.values import WantedNetwork, WantedServer

# DHCP in private networks sets no default route (since 2025-08-11) and no resolver. A loop works with every network
# manager and interface name: the private address may arrive late, and a renewed lease may remove the route.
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
# SELinux must allow the port. Ubuntu generates ssh.socket from sshd's configuration.
_RESTART_SSHD = """\
if command -v semanage; then semanage port -a -t ssh_port_t -p tcp {port}; fi
systemctl daemon-reload
systemctl try-restart ssh.socket
systemctl restart ssh.service || systemctl restart sshd.service
"""


def settings(server: WantedServer, network: WantedNetwork | None) -> dict[str, Any]:
    """Return the top-level keys of a server's cloud-config, apart from its host key.

    Hetzner does not return a server's ``user_data``. These are the settings from it that clusters created by
    kube-hetzner and hetzner-k3s depend on. Format: https://docs.cloud-init.io/en/latest/reference/modules.html.
    """
    # On MicroOS the last partition is /var. On other images both paths name the root partition.
    config: dict[str, Any] = {"growpart": {"devices": ["/", "/var"]}}
    if server.swap:
        config["swap"] = {"filename": "/var/swapfile", "size": server.swap, "maxsize": server.swap}
    if not server.public_ipv4 and network is not None and network.nat_gateway:
        router = ipaddress.ip_network(network.ip_range)[1]
        # Unlike runcmd, bootcmd runs before drkit can log in and download k3s.
        config["bootcmd"] = [_DEFAULT_ROUTE.format(router=router, resolvers=_RESOLVERS)]
    if server.ssh_port not in {None, SSH_PORT}:
        config["write_files"] = [{"path": "/etc/ssh/sshd_config.d/drkit.conf", "content": f"Port {server.ssh_port}\n"}]
        config["runcmd"] = [_RESTART_SSHD.format(port=server.ssh_port)]
    return config
