"""``drkit init`` installs a key of its own on real SSH servers, so that a thief does not get the owner's."""

import json
from contextlib import closing
from pathlib import Path

import pytest

from drkit.cluster.nodes.owner_keys import KEY_COMMENT
from drkit.cluster.nodes.ssh import SshNode
from drkit.common.errors import NodeUnreachable
from drkit.config.loader import load_config, update_config
from drkit.config.sections import ClusterConfig
from drkit.setup.node_key import add_node_key
from drkit.target.infrastructure import desired_resources
from tests.support.hetzner.cutover import start_restore
from tests.support.hollow.owner import public_key_of
from tests.support.hollow.servers import HollowServer, hollow_network
from tests.support.security.restores import project
from tests.support.site import Site

pytestmark = pytest.mark.slow

KEYS = "/root/.ssh/authorized_keys"


def log_in(site: Site, server: HollowServer) -> None:
    with closing(SshNode(server.name, server.address, load_config(site.config).cluster.ssh)) as node:
        assert node.run(["true"], deadline=60).status == 0


def listed(*servers: HollowServer) -> list[dict[str, str]]:
    return [{"name": server.name, "address": server.address} for server in servers]


def test_key_reaches_jump_hosts_spares_and_later_nodes(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(site.path))

    with hollow_network(site.path) as network:
        bastion, first, spare, later = map(network.boot, ("bastion", "first", "spare", "later"))
        first.run(f"truncate --size=-1 {KEYS}")  # its last line has no newline

        ssh = {"user": "root", "key": "~/.ssh/id_ed25519", "jump": f"root@{bastion.address}"}
        settings = {
            "cluster": {"name": "k3s", "ssh": ssh, "servers": listed(first)},
            "vaults": {"cluster": {"url": "vault", "passphrase": {"env": "UNUSED"}}},
            "targets": {"spare": {"provider": "ssh", "servers": listed(spare), "ssh": ssh | {"jump": None}}},
        }
        site.config.write_text(json.dumps(settings))

        installed, _advice = add_node_key(site.config)
        assert f"on first, {spare.address};" in installed.message
        assert "id_ed25519" not in site.config.read_text()
        assert load_config(site.config).cluster.owner_keys == [public_key_of(site)]

        # A job does not fall back on the owner's key, although it could read it.
        update_config(site.config, {("cluster", "servers"): listed(first, later)})
        with pytest.raises(NodeUnreachable, match="rejected the SSH key"):
            log_in(site, later)

        later.run(f"mount --bind -o ro {KEYS} {KEYS}")
        (refused,) = add_node_key(site.config)
        assert "authorize this key there" in refused.hint

        later.run(f"umount {KEYS}")
        installed, _advice = add_node_key(site.config)
        assert "on later;" in installed.message

        (site.path / ".ssh/id_ed25519").unlink()
        assert not list(add_node_key(site.config))
        for server in (bastion, first, spare, later):
            log_in(site, server)
            keys = server.run(f"cat {KEYS}")
            assert (keys.count(public_key_of(site)), keys.count(KEY_COMMENT)) == (1, 1)


def test_rebuilt_machines_admit_drkit_and_the_owner(tmp_path: Path) -> None:
    with project(tmp_path) as api:
        restore = start_restore(api, tmp_path, 1)
        (own,) = desired_resources(restore.context).keys

        restore.with_config(cluster=ClusterConfig(owner_keys=["ssh-ed25519 AAAA laptop", own.public_key]))
        keys = desired_resources(restore.context).keys

    assert [key.public_key for key in keys] == [own.public_key, "ssh-ed25519 AAAA"]
