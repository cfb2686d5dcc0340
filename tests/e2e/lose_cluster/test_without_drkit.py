"""The guide "Rebuild without drkit" brings a cluster back on hollow servers."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest

from drkit_lab.k3s.standin import paths
from drkit_lab.k3s.standin_build import KINE_MODULE, compile_module
from drkit_lab.packages import ensure_conda_programs
from tests.support.hollow.node_agent import PROVISIONER_LABEL, PROVISIONER_ROLE, STARTED_PODS, STORAGE
from tests.support.hollow.owner import init, network, owner, take_key
from tests.support.hollow.servers import HollowNetwork, HollowServer
from tests.support.hollow.shop import AWAIT_SHOP, FIRST_SERVER, ORDERS, SHOP
from tests.support.runbooks import Page, guide
from tests.support.site import Site
from tests.support.waiting import until

__all__ = ["network", "owner"]

pytestmark = pytest.mark.release

DATABASES = "## Load the databases"


@pytest.fixture(scope="module")
def age() -> Path:
    """Precedes ``network``, which has no route to the internet."""
    return Path(ensure_conda_programs("age-1.3.1", ["age ==1.3.1"], ["age"])["age"])


@pytest.fixture(scope="module")
def kine() -> Path:
    """Precedes ``network`` too."""
    return compile_module(KINE_MODULE, print)["kine"]


def test_tainted_server_with_sqlite_and_a_worker(age: Path, kine: Path, owner: Site, network: HollowNetwork) -> None:
    old = network.boot("old")
    copy_to(old, kine, paths.program("kine"))
    old.start_k3s({"token": FIRST_SERVER["token"], "node-taint": ["dedicated=server:NoSchedule"]})
    old.run(PROVISIONER_ROLE)

    worker = network.boot("worker")
    joining = {"server": f"https://{old.address}:6443", "token": FIRST_SERVER["token"]}
    worker.start_k3s({**joining, "node-label": [PROVISIONER_LABEL]}, "k3s-agent")

    old.run("k3s kubectl apply --filename=-", SHOP)
    old.run(AWAIT_SHOP)
    worker.run(f"cd {STORAGE}/*_shop_data; cat >orders", ORDERS)

    init(owner, old, "--no-traffic")
    old.lose()
    worker.lose()

    new = network.boot("new")
    copy_to(new, kine, paths.program("kine"))
    follow_guide(new, age, owner)

    assert new.run("head --bytes=6 /root/datastore") == "SQLite"
    assert list(new.objects("nodes")) == ["old"]
    assert_shop_is_back(new)


def commands(markdown: str) -> str:
    return "\n".join(block.text for block in Page("", markdown).blocks)


def follow_guide(server: HollowServer, age: Path, owner: Site) -> None:
    """Run the page's commands up to the databases, of which the shop has none."""
    copy_to(server, age, "/usr/local/bin/age")
    copy_to(server, take_key(owner, owner.path), "/root/recovery-key")
    copy_to(server, owner.vault, "/root/vaults")

    text = guide("without-drkit").text
    preparation = f"set -e; cd /root; PATH=$PATH:{Path(sys.executable).parent}; VAULT=/root/vaults/cluster"
    server.run(f"{preparation}\n{commands(text[: text.index(DATABASES)])}")


def assert_shop_is_back(server: HollowServer) -> None:
    until(lambda: server.run(f"cat {STARTED_PODS}/shop_web-* || true"), 180, 1)
    server.run(AWAIT_SHOP)

    assert server.run(f"cat {STARTED_PODS}/shop_web-*") == "orders\n"
    assert server.run(f"cat {STORAGE}/*_shop_data/orders") == ORDERS


def copy_to(server: HollowServer, source: Path, destination: str) -> None:
    on_server = Path(f"/proc/{server.pid}/root{destination}")
    on_server.parent.mkdir(parents=True, exist_ok=True)

    if source.is_dir():
        shutil.copytree(source, on_server)
    else:
        shutil.copy(source, on_server)
