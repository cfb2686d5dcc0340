"""The files of a restored etcd and of its clients.

A restore needs them if the old cluster's datastore was an external etcd. The clients are the k3s servers.

The restored etcd gets a new CA. Its members and clients must all present a certificate from that CA.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field

from drkit.cluster.nodes.base import Node
from drkit.common.text_format import join_host_port
from drkit.sources.k3s.etcd_hosts.certificates import EtcdAuthority
from drkit.sources.k3s.file_archive import NodeFile

AUTHORITY_PATH = "/etc/drkit/etcd-ca.pem"
"""The CA with its key, on the first member."""
DATA_DIRECTORY = "/var/lib/etcd/data"
MEMBER_KEY = "/etc/etcd/pki/member.key"
ENVIRONMENT_PATH = "/etc/etcd/etcd.env"
_MEMBER_CERTIFICATE = "/etc/etcd/pki/member.crt"
_MEMBER_AUTHORITY = "/etc/etcd/pki/ca.crt"
_TLS_OPTIONS = {
    "trusted-ca-file": _MEMBER_AUTHORITY,
    "cert-file": _MEMBER_CERTIFICATE,
    "key-file": MEMBER_KEY,
    "client-cert-auth": "true",
}
"""A member uses the same options towards its clients and its peers."""

CLIENT_SETTINGS = {
    "datastore-cafile": "/etc/rancher/k3s/etcd/ca.crt",
    "datastore-certfile": "/etc/rancher/k3s/etcd/client.crt",
    "datastore-keyfile": "/etc/rancher/k3s/etcd/client.key",
}
"""The settings with which a k3s server connects to the restored etcd."""

_CLIENT_PORT = 2379
_PEER_PORT = 2380
_LOOPBACK = "127.0.0.1"

_UNIT = f"""[Unit]
Description=etcd, the datastore of k3s
Wants=network-online.target
After=network-online.target

[Service]
Type=notify
User=etcd
EnvironmentFile={ENVIRONMENT_PATH}
ExecStart=/usr/bin/env etcd
Restart=always
RestartSec=5
TimeoutStartSec=infinity
LimitNOFILE=65536

[Install]
WantedBy=multi-user.target
"""


def ensure_authority(first_member: Node) -> EtcdAuthority:
    """Generate the CA and keep it on the first member, or return the one that an earlier attempt has generated."""
    pem = first_member.read(AUTHORITY_PATH)
    if pem is None:
        pem = EtcdAuthority.generate()
        first_member.write(AUTHORITY_PATH, pem, mode=0o600)

    return EtcdAuthority(pem)


@dataclass(frozen=True)
class RestoredEtcd:
    """A new etcd cluster. ``addresses`` has the IP address of each member by name."""

    addresses: Mapping[str, str]
    authority: EtcdAuthority = field(repr=False)

    @property
    def endpoint(self) -> str:
        """The value of ``datastore-endpoint``."""
        return ",".join(_url(address, _CLIENT_PORT) for address in self.addresses.values())

    def client_files(self) -> dict[str, NodeFile]:
        """Return the files that ``CLIENT_SETTINGS`` name, with a new key."""
        client = self.authority.issue("k3s")

        return {
            CLIENT_SETTINGS["datastore-cafile"]: NodeFile(self.authority.certificate),
            CLIENT_SETTINGS["datastore-certfile"]: NodeFile(client.certificate),
            CLIENT_SETTINGS["datastore-keyfile"]: NodeFile(client.key),
        }

    def identity(self, member: str) -> dict[str, str]:
        """Return the options that must be the same for ``etcdutl snapshot restore`` and for etcd itself."""
        peers = {name: _url(address, _PEER_PORT) for name, address in self.addresses.items()}
        return {
            "name": member,
            "data-dir": DATA_DIRECTORY,
            "initial-advertise-peer-urls": peers[member],
            "initial-cluster": ",".join(f"{name}={url}" for name, url in peers.items()),
        }

    def member_files(self, member: str, tuning: Mapping[str, str]) -> dict[str, NodeFile]:
        """Return the unit, the options and the certificates of a member by path. Each call issues a new key.

        Args:
            tuning: options from the old member, such as ``{"election-timeout": "2500"}``.
        """
        key_pair = self.authority.issue("etcd", (self.addresses[member], _LOOPBACK))

        options = {**tuning, **self.identity(member), **self._connection_options(member)}
        environment = "".join(f"{variable_name(name)}={json.dumps(value)}\n" for name, value in options.items())

        return {
            "/etc/systemd/system/etcd.service": NodeFile(_UNIT.encode(), mode=0o644),
            ENVIRONMENT_PATH: NodeFile(environment.encode(), mode=0o644),
            _MEMBER_AUTHORITY: NodeFile(self.authority.certificate, mode=0o644),
            _MEMBER_CERTIFICATE: NodeFile(key_pair.certificate, mode=0o644),
            MEMBER_KEY: NodeFile(key_pair.key),
        }

    def _connection_options(self, member: str) -> dict[str, str]:
        address = self.addresses[member]
        options = {
            "listen-peer-urls": _url(address, _PEER_PORT),
            "listen-client-urls": f"{_url(address, _CLIENT_PORT)},{_url(_LOOPBACK, _CLIENT_PORT)}",
            "advertise-client-urls": _url(address, _CLIENT_PORT),
        }

        for name, value in _TLS_OPTIONS.items():
            options[name] = value
            options[f"peer-{name}"] = value

        return options


def variable_name(option: str) -> str:
    """Return the environment variable for an option of etcd: ``ETCD_DATA_DIR`` for ``data-dir``."""
    return "ETCD_" + option.upper().replace("-", "_")


def _url(address: str, port: int) -> str:
    return f"https://{join_host_port(address, port)}"
