"""The files of a restored etcd and of its clients. All connections need a certificate from its own, new CA."""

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
CLIENT_SETTINGS = {
    "datastore-cafile": "/etc/rancher/k3s/etcd/ca.crt",
    "datastore-certfile": "/etc/rancher/k3s/etcd/client.crt",
    "datastore-keyfile": "/etc/rancher/k3s/etcd/client.key",
}
"""The settings of k3s."""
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
        contents = (self.authority.certificate, client.certificate, client.key)
        return {path: NodeFile(content) for path, content in zip(CLIENT_SETTINGS.values(), contents, strict=True)}

    def identity(self, member: str) -> dict[str, str]:
        """Return the options that etcd and the restore of its snapshot must agree on."""
        peers = {name: _url(address, _PEER_PORT) for name, address in self.addresses.items()}
        return {
            "name": member,
            "data-dir": DATA_DIRECTORY,
            "initial-advertise-peer-urls": peers[member],
            "initial-cluster": ",".join(f"{name}={url}" for name, url in peers.items()),
        }

    def member_files(self, member: str, tuning: Mapping[str, str]) -> dict[str, NodeFile]:
        """Return the unit, the options and the certificates of a member."""
        address = self.addresses[member]
        pair = self.authority.issue("etcd", (address, _LOOPBACK))
        tls = {"trusted-ca-file": _MEMBER_AUTHORITY, "cert-file": _MEMBER_CERTIFICATE, "key-file": MEMBER_KEY}
        options = {
            **tuning,
            **self.identity(member),
            "listen-peer-urls": _url(address, _PEER_PORT),
            "listen-client-urls": f"{_url(address, _CLIENT_PORT)},{_url(_LOOPBACK, _CLIENT_PORT)}",
            "advertise-client-urls": _url(address, _CLIENT_PORT),
        }
        for name, value in {**tls, "client-cert-auth": "true"}.items():
            options[name] = options[f"peer-{name}"] = value
        lines = (f"ETCD_{name.upper().replace('-', '_')}={json.dumps(value)}\n" for name, value in options.items())
        return {
            "/etc/systemd/system/etcd.service": NodeFile(_UNIT.encode(), 0o644),
            ENVIRONMENT_PATH: NodeFile("".join(lines).encode(), 0o644),
            _MEMBER_AUTHORITY: NodeFile(self.authority.certificate, 0o644),
            _MEMBER_CERTIFICATE: NodeFile(pair.certificate, 0o644),
            MEMBER_KEY: NodeFile(pair.key),
        }


def _url(address: str, port: int) -> str:
    return f"https://{join_host_port(address, port)}"
