"""Authenticating a new server by the host key that drkit passed to it."""

from __future__ import annotations

import base64
import os
import pwd
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest
from ruamel.yaml import YAML

from drkit.cluster.ssh import SshNode
from drkit.config.model import Ssh
from drkit.providers import hostkeys, naming
from tests.contract.node_suite import shell_host
from tests.old_cluster import asked, build

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from drkit.lab.box import LabBox
    from drkit.lab.hcloud.memory import MemoryMachines
    from drkit.lab.hcloud.serve import StandIn
    from drkit.providers.hetzner import HetznerProvider


def test_the_first_key_is_known_before_the_server_is(
    api: StandIn, provider: HetznerProvider, machines: MemoryMachines
) -> None:
    desired = asked(build(api))
    provider.foundation(desired)
    server = provider.server(desired, desired.servers[0].name)
    user_data = next(spec.user_data for spec in machines.specs.values() if spec.name == server.name)
    document = YAML(typ="safe").load(user_data)
    assert user_data.startswith("#cloud-config\n")
    assert server.host_keys == (document["ssh_keys"]["ed25519_public"],)
    assert server.first_key
    assert server.known_hosts() == f"{server.address} {server.host_keys[0]}\n"
    both = provider.pin(server, (OWN_KEY, *server.host_keys))
    assert provider.server(desired, server.name) == both
    rotated = provider.pin(both, (OWN_KEY,))
    assert rotated == replace(server, host_keys=(OWN_KEY,), first_key=False)
    assert provider.server(desired, server.name) == rotated


OWN_KEY = "ssh-ed25519 " + base64.b64encode(b"\0\0\0\x0bssh-ed25519\0\0\0 " + bytes(32)).decode()


@pytest.fixture
def fresh_host() -> Iterator[LabBox]:
    """Run an sshd on loopback."""
    with shell_host() as running:
        yield running


def test_a_server_with_the_handed_over_key_is_believed(
    api: StandIn, provider: HetznerProvider, machines: MemoryMachines, fresh_host: LabBox, tmp_path: Path
) -> None:
    desired = asked(build(api))
    provider.foundation(desired)
    server = provider.server(desired, desired.servers[0].name)
    user_data = next(spec.user_data for spec in machines.specs.values() if spec.name == server.name)
    key = fresh_host.directory / "host_key"
    key.write_text(YAML(typ="safe").load(user_data)["ssh_keys"]["ed25519_private"])
    fresh_host.restart()
    pins = tmp_path / "known_hosts"
    pins.write_text(replace(server, address="127.0.0.1").known_hosts(fresh_host.port))
    user = pwd.getpwuid(os.geteuid()).pw_name
    ssh = Ssh(user=user, key=fresh_host.key, known_hosts=pins, port=fresh_host.port)
    node = SshNode(server.name, "127.0.0.1", ssh)
    try:
        assert node.run(["echo", "here"], deadline=30).stdout == b"here\n"
    finally:
        node.close()


def test_keys_of_labels_come_back() -> None:
    """A label value holds at most 63 characters."""
    key = hostkeys.generate()
    value = hostkeys.to_label(key.public)
    assert len(value) <= naming.LONGEST_NAME
    assert hostkeys.from_label(value) == key.public
    assert "PRIVATE" not in repr(key)
    with pytest.raises(ValueError, match="not a host key"):
        hostkeys.from_label("k" + "a" * 10)
    with pytest.raises(ValueError, match="not an ssh-ed25519 key"):
        hostkeys.to_label("ssh-rsa AAAA")
