"""A refill asks Hetzner about old servers that this machine cannot probe."""

from __future__ import annotations

import pytest
from hcloud.images import Image
from hcloud.server_types import ServerType

from drkit.common.errors import PreflightFailed
from drkit.config.model import Config
from drkit.restore.refill.rebuilt_cluster import require_old_is_dead
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from tests.support.hetzner.old_cluster import client
from tests.support.partial_topology import as_topology


def test_old_server_must_be_off_or_deleted(api: HetznerStandIn, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HCLOUD_ENDPOINT", api.endpoint)
    monkeypatch.setenv("TOKEN", api.token)
    cluster = {"token": {"env": "TOKEN"}, "ssh": {"jump": "bastion.invalid"}}
    vaults = {"cluster": {"url": "vault", "passphrase": {"env": "UNSET"}}}
    config = Config.model_validate({"cluster": cluster, "vaults": vaults})

    servers = client(api).servers
    settings = ("k3s-1", ServerType(name="cax11"), Image(name="ubuntu-24.04"))
    created = servers.create(*settings)
    created.action.wait_until_finished()
    recorded = {"servers": [{"name": "k3s-1", "id": created.server.id}]}
    topology = as_topology({"nodes": [{"name": "k3s-1"}], "hetzner": recorded})

    with pytest.raises(PreflightFailed, match="k3s-1: running according to the provider"):
        require_old_is_dead(config, topology, new_addresses=())

    created.server.delete().wait_until_finished()
    servers.create(*settings)  # the installer uses the name again
    require_old_is_dead(config, topology, new_addresses=())

    monkeypatch.setenv("TOKEN", "revoked")
    with pytest.raises(PreflightFailed, match="cannot determine"):
        require_old_is_dead(config, topology, new_addresses=())
