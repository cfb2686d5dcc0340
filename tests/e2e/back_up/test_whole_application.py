"""An owner's cluster grows after ``drkit init``. Each application comes back whole, and SAFE leaves nothing out."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, cast

import pytest

from drkit.common.progress import PlainReporter, Reporter
from drkit.config.loader import update_config
from drkit.setup.offer_outside_databases import offer_outside_databases
from tests.histories.play import Play, new_play
from tests.histories.rig.cluster import SERVER, WORKER
from tests.histories.rig.kubelet import IMAGE_PREFIX
from tests.histories.story import parse_story

pytestmark = pytest.mark.release


@pytest.fixture(scope="module")
def play() -> Iterator[Play]:
    with new_play(print) as started:
        tell(started, "owner: set-up nodes=1")
        yield started


def tell(play: Play, story: str) -> None:
    for event in parse_story(story):
        assert play.happen(event), event
    play.world.cluster.settle()


def run(play: Play, *words: str, expect: int = 0) -> str:
    command = play.world.owner.run(*words)
    assert command.status == expect, command.output
    return command.output


def risks(play: Play) -> list[str]:
    output = play.world.owner.run("status", "--json").output
    findings = json.loads(output[output.index("{") :])["findings"]
    return [finding["subject"] for finding in findings if finding["severity"] in {"error", "critical"}]


@dataclass
class ScriptedDialog:
    """A user who agrees to everything, and types ``answers``."""

    answers: list[str] = field(default_factory=list)
    shown: list[str] = field(default_factory=list)
    interactive: bool = True

    def confirm(self, question: str) -> bool:
        self.shown.append(question)
        return True

    def ask(self, _question: str, **_options: str) -> str:
        return self.answers.pop(0)

    def show(self, text: str) -> None:
        self.shown.append(text)

    reject = show

    @contextmanager
    def working(self) -> Iterator[Reporter]:
        yield PlainReporter()


def test_new_node_is_backed_up_with_no_command(play: Play) -> None:
    cluster = play.world.cluster
    helper = json.dumps({"spec": {"containers": [{"image": f"{IMAGE_PREFIX}busybox:1"}]}})
    patch = json.dumps({"data": {"helperPod.yaml": helper}})
    cluster.kubectl("patch", "configmap/local-path-config", "--namespace=kube-system", f"--patch={patch}")

    cluster.add_worker()
    worker = cluster.nodes[WORKER]
    subprocess.run(["ssh-keygen", "-R", worker.address, "-f", play.world.owner.home / ".ssh/known_hosts"], check=True)
    tell(play, f"app1: deploy node={WORKER}\napp1: write")

    assert f"new node {WORKER}" in run(play, "backup")
    assert "uploads" in run(play, "backups", "find", "uploads")
    assert "new node" not in run(play, "backup")

    # A key that the owner has removed stays removed.
    worker.run("cp /root/.ssh/authorized_keys /root/keys; sed -i /drkit-nodes/d /root/.ssh/authorized_keys")
    assert "rejected the SSH key" in run(play, "backup", expect=3)
    worker.run("cp /root/keys /root/.ssh/authorized_keys")


def test_maintenance_mode_surrounds_the_dump_and_ends_after_an_undo(play: Play) -> None:
    tell(play, f"app2: deploy database=postgres node={SERVER}\napp2: write")
    cluster = play.world.cluster
    app = play.world.applications["app2"]

    before = "touch /data/maintenance; " + app.sql_script("create table paused ()")
    after = "rm /data/maintenance; " + app.sql_script("alter table paused rename to resumed")
    hooks = (f"drkit.dev/before-backup={before}", f"drkit.dev/after-backup={after}")
    cluster.kubectl("annotate", "--namespace=app2", "deployment/web", *hooks)

    run(play, "backup")
    tell(play, "app2: write")
    assert "hook `after`" in run(play, "undo", "app2")

    # The hook can rename the table only if the dump was taken while it existed.
    assert cluster.run_in_pod("app2", "web", "test ! -e /data/maintenance; " + app.sql_script("table resumed"))
    cluster.kubectl(
        "annotate", "--namespace=app2", "deployment/web", "drkit.dev/before-backup-", "drkit.dev/after-backup-"
    )


def test_undo_takes_rows_and_files_from_one_backup(play: Play) -> None:
    tell(play, f"app3: deploy database=postgres node={SERVER}\napp3: write\nowner: backup")
    cluster = play.world.cluster
    app = play.world.applications["app3"]

    assert cluster.run_in_pod("app3", "web", app.sql_script("create table after_upgrade ()"))
    run(play, "backup", "databases")
    tell(play, "app3: delete")

    assert "--take database/app3/db/app=" in run(play, "undo", "app3")
    assert cluster.run_in_pod("app3", "web", app.sql_script("table notes"))
    assert not cluster.run_in_pod("app3", "web", app.sql_script("table after_upgrade"))


def test_data_in_no_backup_is_a_risk_until_it_is_backed_up_or_accepted(
    play: Play, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = play.world
    tell(play, f"app4: deploy storage=host-path node={SERVER}\napp4: write")
    world.cluster.server.run("mkdir /mnt/app4/files/disk; mount -t tmpfs none /mnt/app4/files/disk")

    _, _, host = world.outside_server.partition("@")
    address = world.create_outside_database("shop")
    url = f"postgresql+asyncpg://postgres:only-for-tests@{host}/shop?schema=public&passfile=/etc/shadow"
    world.cluster.kubectl("set", "env", "--namespace=app4", "deployment/web", f"DATABASE_URL={url}")
    tell(play, "owner: backup")

    inner_disk = "source/volumes/app4/hostpath_mnt_app4_files/disk"
    assert {f"outside/app4/{host}", inner_disk} <= set(risks(play))

    monkeypatch.setenv("HOME", str(world.owner.home))
    for variable in ("XDG_STATE_HOME", "XDG_CACHE_HOME"):
        monkeypatch.delenv(variable, raising=False)

    for expected in (["added: database/app4-shop, through a node"], []):
        steps = offer_outside_databases(world.owner.config, cast("Any", ScriptedDialog()))
        assert [step.message for step in steps] == expected
    assert "passfile" not in world.owner.config.with_name("app4-shop.dsn").read_text()

    assert "database/app4-shop" in run(play, "backup")
    run(play, "status", "accept", f"risk/{inner_disk}")
    assert not [risk for risk in risks(play) if risk.startswith(("outside/", "source/"))]

    # Without a list of k3s servers, the tunnel finds one through the API.
    update_config(world.owner.config, {("cluster", "servers"): []})
    world.observer.programs.run("psql", "--command=drop table notes", address)
    run(play, "undo", "database/app4-shop")
    world.observer.programs.run("psql", "--command=table notes", address)
