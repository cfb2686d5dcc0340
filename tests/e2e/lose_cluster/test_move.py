"""``drkit restore --to new-cluster`` beside a living cluster, on hollow servers, while an application writes."""

import json
from collections.abc import Callable

import pytest

from drkit.restore.move.run import MOVE_CONSEQUENCE
from tests.support.draws import draw
from tests.support.hollow.node_agent import SANDBOX_ANNOTATION, STARTED_PODS, STORAGE
from tests.support.hollow.owner import network, owner
from tests.support.hollow.servers import HollowNetwork, HollowServer
from tests.support.hollow.shop import AWAIT_SHOP, FIRST_SERVER, configure, deploy_shop, has_started, kill_at
from tests.support.runbooks import guide
from tests.support.site import Site
from tests.support.waiting import until

__all__ = ["network", "owner"]

pytestmark = pytest.mark.slow

LEDGER = "/var/log/acknowledged"
"""On each server: the time of each write that the shop has made there."""
WRITE = (
    f"cd {STORAGE}/*_shop_data && while sleep 0.2;"
    f" do now=$(date +%s.%N); echo $now >>writes; touch file-$now; echo $now >>{LEDGER}; done"
)
MOVE = ("restore", "--to=new-cluster", "--move", "--confirm=k3s")
LAST_RUN = "2099-01-01T00:00:00Z"
CHANGE_OBJECTS = f"""set -e; shop() {{ k3s kubectl --namespace=shop "$@"; }}
shop patch secret/key --patch='{{"stringData": {{"word": "new"}}}}'
shop delete configmap early
shop create configmap late
shop create cronjob yearly --image=nginx:1 --schedule=@yearly
shop patch cronjob/yearly --subresource=status --patch='{{"status": {{"lastScheduleTime": "{LAST_RUN}"}}}}'
"""
GIVE_UP = ("restore", "teardown", "--to=new-cluster", "--confirm=k3s")


@pytest.mark.parametrize("mode", draw(["etcd", "manifests"], 1))
def test_move_loses_no_write(
    owner: Site, network: HollowNetwork, record_property: Callable[[str, object], None], mode: str
) -> None:
    old, new = start_writing_shop(owner, network)
    old.run("k3s kubectl annotate --namespace=shop pvc/data k8up.io/backup=false")
    old.run("k3s kubectl create --namespace=shop configmap early")
    old.run(f"cd {STORAGE}/*_shop_data; head -c 20M /dev/urandom >video")

    page = guide("move")
    _drkit, *restore = page.commands[0]
    assert MOVE_CONSEQUENCE in page.text

    assert "add --move" in owner.run(*restore, "--confirm=k3s", expect=16).err

    with owner.start(*MOVE, f"--mode={mode}", "--json") as running:
        until(lambda: has_started(owner, "files new") or running.poll() is not None, seconds=300, every=0.1)
        old.run(CHANGE_OBJECTS)
        report, errors = running.communicate()
    assert running.returncode == 0, errors
    assert json.loads(report)["verified"] is True

    assert new.objects("secrets --namespace=shop")["key"]["data"] == {"word": "bmV3"}
    assert {"early", "late"} & new.objects("configmaps --namespace=shop").keys() == {"late"}
    assert new.objects("cronjobs --namespace=shop")["yearly"]["status"]["lastScheduleTime"] == LAST_RUN

    acknowledged = assert_has_moved(old, new)
    outage = float(new.run(f"head -n 1 {LEDGER}")) - float(acknowledged[-1])
    record_property("outage_seconds", round(outage, 1))
    assert outage < 120, "a generous bound, because other tests may share the machine"


@pytest.mark.hours
def test_move_is_killed_in_any_phase(owner: Site, network: HollowNetwork) -> None:
    old, new = start_writing_shop(owner, network)
    (before_fence, *_) = draw(["files new", "load-volume shop/data", "final-backup", "update-volume shop/data"], 1)
    (from_fence, *_) = draw(["fence", "release-pods"], 1)

    kill_at(owner, before_fence, "--to=new-cluster")
    old.run("k3s kubectl create configmap late --namespace=shop")
    kill_at(owner, from_fence, "--to=new-cluster", "--resume")

    owner.run(*MOVE, "--resume")
    assert "late" in new.objects("configmaps --namespace=shop")
    assert_has_moved(old, new)


@pytest.mark.hours
def test_move_is_given_up_after_the_old_cluster_was_shut_down(owner: Site, network: HollowNetwork) -> None:
    old, new = start_writing_shop(owner, network)

    kill_at(owner, "release-pods", "--to=new-cluster")
    acknowledged = old.run(f"cat {LEDGER}").split()

    errors = owner.run(*GIVE_UP).err
    assert "the files of new are saved in backup" in errors
    assert "the old cluster serves again" in errors
    assert new.run("systemctl is-enabled k3s || true") == "disabled\n"
    until(lambda: len(old.run(f"cat {LEDGER}").split()) > len(acknowledged), seconds=120, every=0.5)

    # The new cluster is outdated now.
    owner.run(*MOVE, "--resume", expect=16)
    assert old.run("systemctl is-enabled k3s") == "enabled\n"


def assert_has_moved(old: HollowServer, new: HollowServer) -> list[str]:
    """Return the times of the writes that the old cluster has acknowledged."""
    acknowledged = old.run(f"cat {LEDGER}").split()
    assert set(acknowledged) <= set(new.run(f"cat {STORAGE}/*_shop_data/writes").split())
    assert f"file-{acknowledged[-1]}" in new.run(f"cat {STARTED_PODS}/shop_web-*").split()
    assert old.run("systemctl is-enabled k3s || true") == "disabled\n"

    return acknowledged


@pytest.mark.release
def test_old_cluster_serves_again_after_a_failed_move(owner: Site, network: HollowNetwork) -> None:
    old, new = start_writing_shop(owner, network)

    with owner.start(*MOVE) as running:
        until(lambda: "Running" not in old.run("k3s kubectl get pods --namespace=shop"), seconds=600, every=0.5)
        new.run(f"volume=$(echo {STORAGE}/*_shop_data); rm -r $volume; touch $volume")
        _, errors = running.communicate()

    assert "the old cluster serves again" in errors
    old.run(AWAIT_SHOP)
    assert "has served since" in owner.run(*MOVE, "--resume", expect=16).err


def start_writing_shop(owner: Site, network: HollowNetwork) -> tuple[HollowServer, HollowServer]:
    old = network.boot("old")
    new = network.boot("new")
    old.start_k3s(FIRST_SERVER)
    deploy_shop(owner, [old])
    configure(owner, spares=[new])

    patch = {"spec": {"template": {"metadata": {"annotations": {SANDBOX_ANNOTATION: f"sh -c '{WRITE}'"}}}}}
    old.run("k3s kubectl patch --namespace=shop deployment/web --patch-file=/dev/stdin", json.dumps(patch))
    until(lambda: old.run(f"cat {LEDGER} 2>/dev/null || true"), seconds=120, every=0.5)
    owner.run("backup")

    return old, new
