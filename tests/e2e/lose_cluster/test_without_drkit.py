"""The guide "Rebuild without drkit" brings a cluster back, on hollow servers."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest

from drkit_lab.packages import ensure_conda_programs
from tests.support.hollow.node_agent import STARTED_PODS, STORAGE
from tests.support.hollow.owner import init, network, owner, take_key
from tests.support.hollow.servers import HollowNetwork, HollowServer
from tests.support.hollow.shop import AWAIT_SHOP, FIRST_SERVER, ORDERS, deploy_shop
from tests.support.runbooks import guide
from tests.support.site import Site

__all__ = ["network", "owner"]

pytestmark = pytest.mark.hours


@pytest.fixture(scope="module")
def age() -> Path:
    """Precedes ``network``, which has no route to the internet."""
    return Path(ensure_conda_programs("age-1.3.1", ["age ==1.3.1"], ["age"])["age"])


def test_cluster_comes_back_from_the_recovery_key_alone(age: Path, owner: Site, network: HollowNetwork) -> None:
    old = network.boot("old")
    old.start_k3s(FIRST_SERVER)
    deploy_shop(owner, [old])
    init(owner, old, "--no-traffic")
    key = take_key(owner, owner.path)
    old.lose()

    new = network.boot("new")
    copy_to(new, age, "/usr/local/bin/age")
    copy_to(new, key, "/root/recovery-key")
    copy_to(new, owner.vault, "/root/vaults")

    preparation = f"set -e; cd /root; PATH=$PATH:{Path(sys.executable).parent}; VAULT=/root/vaults/cluster"
    new.run("\n".join([preparation, *(block.text for block in guide("without-drkit").blocks)]))

    # Unlike a real one, the hollow kubelet starts no pod that the datastore shows as running.
    new.run("k3s kubectl rollout restart --namespace=shop deployment/web")
    new.run(AWAIT_SHOP)
    assert new.run(f"cat {STARTED_PODS}/shop_web-*") == "orders\n"
    assert new.run(f"cat {STORAGE}/*_shop_data/orders") == ORDERS


def copy_to(server: HollowServer, source: Path, destination: str) -> None:
    on_server = Path(f"/proc/{server.pid}/root{destination}")
    on_server.parent.mkdir(parents=True, exist_ok=True)

    if source.is_dir():
        shutil.copytree(source, on_server)
    else:
        shutil.copy(source, on_server)
