"""Adoption after a restore's journal, with a real API server, sshd, Borg and PostgreSQL. The node is a directory."""

from __future__ import annotations

import getpass
import json
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from typer.testing import CliRunner

from drkit.cli.main import app
from drkit.cluster.host_keys import trusted_host_keys
from drkit.cluster.kube.kubeconfig import load_kubeconfig
from drkit.cluster.kube.restore_record import build_restore_record
from drkit.common import process
from drkit.config.loader import ABSENT, edit_config, load_config, update_config
from drkit.restore.cutover.fencing import MovedTraffic
from drkit.restore.engine.report import build_report
from drkit.setup.adoption.switch_config import revert_config, switch_config
from drkit.steps.results import GivenUp, StepResult
from drkit_lab import postgres as lab_postgres
from drkit_lab.generated_files import SERVER_TYPE
from drkit_lab.postgres import LabPostgres
from drkit_lab.storage_box_server import BorgServer
from tests.contract.node_suite import shell_host
from tests.support.builders import NOON
from tests.support.hollow.admin import NEW, Machine, drkit
from tests.support.http_sink import sink
from tests.support.lab.planes import Plane, plane
from tests.support.recovery_key import CREATE_KEY, take_recovery_key
from tests.support.restore.step_runner import RESTORE_ID
from tests.support.waiting import until

pytestmark = pytest.mark.slow

CONFIG = """\
# A comment of the user.
cluster:
  name: shop
  kubeconfig: kubeconfig
  ssh: {{key: {key}, known_hosts: known_hosts}}
  servers:
    - {{name: k3s-w1, address: 127.0.0.2}}

# The vaults.
vaults:
  cluster: {{url: cluster, passphrase: {{file: passphrase}}}}
  databases: {{url: databases, passphrase: {{file: passphrase}}}}
databases: [{{name: shop, dsn: {{file: dsn}}}}]
schedule: {{external: true}}
drills: {{watchdog: 127.0.0.2, address: 192.0.2.1}}
targets:
  production: {{provider: ssh, servers: [{{name: k3s-w1, address: 127.0.0.2}}]}}
  new: {{provider: hetzner, token: {{file: passphrase}}, ssh: {{user: {user}, key: {key}, port: {port}}}}}
"""


@pytest.fixture(scope="module")
def new_cluster() -> Iterator[tuple[Plane, BorgServer]]:
    with plane() as api, shell_host() as host:
        api.make([build_restore_record(RESTORE_ID)])
        yield api, host


@pytest.fixture
def machine(
    new_cluster: tuple[Plane, BorgServer],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    postgres: LabPostgres,
    small_database: str,
) -> Machine:
    (api, host) = new_cluster
    other_key = host.key.with_suffix(".pub").read_text().strip()
    files = {
        "drkit.yaml": CONFIG.format(key=host.key, port=host.port, user=getpass.getuser()),
        "kubeconfig": api.running.kubeconfig.read_text().replace("127.0.0.1", "127.0.0.2"),
        "known_hosts": f"[127.0.0.1]:{host.port} {other_key}\nbastion {other_key}\n",
        "passphrase": "correct horse battery staple",
        "dsn": postgres.address(small_database),
    }
    for name, text in files.items():
        (tmp_path / name).write_text(text)

    monkeypatch.setattr("drkit.cluster.nodes.inventory.is_local_address", lambda _: False)
    machine = Machine(tmp_path / "drkit.yaml", " ".join(host.known_hosts.read_text().split()[1:3]), monkeypatch)
    machine.use_home(tmp_path)
    return machine


def create_key() -> str:
    """Make a recovery key, and return the option that names it."""
    drkit(*CREATE_KEY)
    return f"--recovery-key={take_recovery_key(Path(), Path())}"


@pytest.mark.hours
def test_configuration_is_switched_once_and_can_be_reverted(machine: Machine) -> None:
    before = load_config(machine.file)
    history = machine.finish_restore()
    switch_config(machine.file, history)
    config = load_config(machine.file)
    ssh = config.cluster.ssh
    kubeconfig = config.cluster.kubeconfig
    assert [(server.name, server.address) for server in config.cluster.servers] == [(NEW, "127.0.0.1")]
    assert config.targets["production"].servers == config.cluster.servers
    assert (config.drills.watchdog, config.drills.address) == ("127.0.0.1", "192.0.2.9")
    for address in ("127.0.0.1", "10.0.0.3"):
        (key,) = trusted_host_keys(address, ssh.port or 0, ssh.known_hosts)
        assert key.key in machine.host_key
    assert trusted_host_keys("bastion", 22, ssh.known_hosts)
    assert isinstance(kubeconfig, Path)
    assert load_kubeconfig(kubeconfig).credentials == load_kubeconfig(Path("kubeconfig")).credentials
    assert "# A comment of the user." in machine.file.read_text()
    assert "# The vaults.\nvaults:" in machine.file.read_text()

    edited = edit_config(machine.file.read_text(), {("cluster", "kubeconfig"): "ssh", ("stall_timeout",): 5})
    machine.file.write_text(edited)
    switch_config(machine.file, history)
    assert machine.file.read_text() == edited
    assert revert_config(machine.file, RESTORE_ID)
    expected = before.model_dump() | {"stall_timeout": 5}
    expected["cluster"]["restored_by"] = f"{RESTORE_ID}-reverted"
    assert load_config(machine.file).model_dump() == expected
    assert not revert_config(machine.file, RESTORE_ID)


@pytest.mark.hours
def test_kubeconfig_of_another_cluster_is_not_kept(machine: Machine, new_cluster: tuple[Plane, BorgServer]) -> None:
    shutil.copy(new_cluster[0].running.kubeconfig, "kubeconfig")
    switch_config(machine.file, machine.finish_restore(restore_id="another"))
    assert load_config(machine.file).cluster.kubeconfig == "ssh"


def test_failed_adoption_changes_nothing_and_keeps_the_restore(machine: Machine) -> None:
    machine.host_key = " ".join(Path("known_hosts").read_text().split()[1:3])
    machine.finish_restore()
    before = machine.file.read_text()
    lines = drkit("restore", "--to", "new", expect=3).stdout.splitlines()
    assert lines[0] == "to do:"
    assert "the new cluster has no backups yet" in lines[1]
    assert lines[-1].startswith("restored to new")
    assert "; but the new cluster has no backups yet" in lines[-1]
    assert "host key has changed" in drkit("restore", "protect", expect=3).stdout
    assert machine.file.read_text() == before


@pytest.mark.hours
@pytest.mark.parametrize(
    ("results", "options", "expected"),
    [
        ([], ["--no-protect"], "drkit restore protect"),
        (
            [MovedTraffic(), GivenUp(sources=("database/shop",))],
            [],
            "restore database/shop, then: drkit restore protect",
        ),
    ],
)
def test_adoption_waits_for_the_user(
    machine: Machine, results: list[StepResult], options: list[str], expected: str
) -> None:
    machine.finish_restore(*results)
    assert expected in drkit("restore", "--to", "new", *options).stdout
    assert not load_config(machine.file).cluster.restored_by


@pytest.mark.hours
@pytest.mark.parametrize("in_memory", [False, True])
def test_blank_machine_protects_the_new_cluster(
    machine: Machine, new_cluster: tuple[Plane, BorgServer], *, in_memory: bool
) -> None:
    machine.use_directory_node()
    shutil.copy(new_cluster[0].running.kubeconfig, "kubeconfig")
    drkit("backup")
    key = create_key()
    Path("passphrase").unlink()

    with TemporaryDirectory(dir="/var/tmp") as home, TemporaryDirectory(dir="/dev/shm") as memory:
        machine.use_home(Path(home))
        machine.finish_restore()
        options = [key]
        if in_memory:
            drkit("setup", "keys", "open", key, "--output", memory)
            options = ["--config", f"{memory}/drkit.yaml"]
            assert "in memory" in drkit("setup", "schedule", "install", "--print", *options).stderr

        report = json.loads(drkit("restore", "--to", "new", "--json", *options).stdout)
        shutil.rmtree(memory)

        move_traffic, hand_back = (task["message"] for task in report["todo"])
        assert move_traffic.startswith("move the traffic")  # this cluster has no site

        drkit("setup", "keys", "open", key, "--output=opened")
        assert report["restore"] in Path("opened/drkit.yaml").read_text()
        assert f"Terraform again, hand it {NEW} (id 42)" in hand_back
        page = Path(report["report"]).read_text()
        assert page.index("Terraform") < page.index("measured RTO")

        drkit("setup", "keys", "check", key)
        status = json.loads(drkit("status", "--json", expect=24).stdout)  # the vaults are on this machine
        assert all(source["read_at"] and not source["removed"] for source in status["sources"])

        diff = json.loads(drkit("backups", "diff", "--json").stdout)
        assert f"server-files/{NEW}" in diff["compared"][0]["sources"]
        assert [change for change in diff["changes"] if change["item"] == "source"] == []
        (found,) = json.loads(drkit("backups", "find", "server-files", "--json").stdout)["items"]
        assert (found["name"], found["missing_since"]) == (f"server-files/{NEW}", None)


@pytest.mark.hours
def test_rehearsal_is_not_adopted(machine: Machine, new_cluster: tuple[Plane, BorgServer]) -> None:
    machine.use_directory_node()
    shutil.copy(new_cluster[0].running.kubeconfig, "kubeconfig")
    before = machine.file.read_text()
    history = machine.finish_restore(expires=NOON)
    assert "restore protect" not in str(build_report(history.plan, history).todo)
    drkit("restore", "protect")
    assert "drkit restore protect" not in drkit("status", expect=24).stdout
    assert edit_config(machine.file.read_text(), {("cluster", "uid"): ABSENT}) == before


@pytest.mark.hours
def test_old_machine_that_still_backs_up_does_not_hide_the_new_cluster(machine: Machine) -> None:
    update_config(machine.file, {("cluster",): {"name": "shop"}, ("targets",): None})
    old = shutil.copy(machine.file, "old.yaml")
    update_config(machine.file, {("cluster", "restored_by"): RESTORE_ID})
    adopted = json.loads(drkit("backup", "--json").stdout)["id"]
    drkit("backup", "--config", old)
    Path("spare").write_text(Path("dsn").read_text() + "_spare")
    update_config(machine.file, {("targets", "spare", "databases"): [{"name": "shop", "dsn": {"file": "spare"}}]})
    assert f"--take database/shop={adopted}" in drkit("restore", "--to", "spare", expect=16).stderr
    drkit("backup")
    drkit("restore", "--to", "spare", "--plan")


@pytest.mark.hours
def test_backups_follow_a_restored_database_once_the_old_one_is_lost(
    machine: Machine, postgres: LabPostgres, absent_database: Callable[..., str]
) -> None:
    machine.patch.setenv("SPARE_DSN", postgres.address(absent_database("adopted")))
    spare = {"spare": {"databases": [{"name": "shop", "dsn": {"env": "SPARE_DSN"}}]}}
    update_config(machine.file, {("cluster",): {"name": "shop"}, ("targets",): spare})
    drkit("backup")
    drkit("restore", "--to", "spare")
    assert "backups still read shop at the old address" in drkit("restore", "protect").stdout
    Path("dsn").write_text(postgres.address("dropped"))
    assert "backups now read it there" in drkit("restore", "protect").stdout
    machine.patch.delenv("SPARE_DSN")
    drkit("backup")


def start_database(stack: ExitStack, lab_directory: Path, note: str) -> LabPostgres:
    directory = Path(stack.enter_context(TemporaryDirectory(dir=lab_directory)))
    directory.chmod(0o755)
    server = stack.enter_context(lab_postgres.server(directory, settings={"max_slot_wal_keep_size": "1GB"}))
    with server.dsn("postgres").connect() as connection:
        connection.execute(f"create table notes as select '{note}' as note".encode())
    return server


@pytest.mark.hours
def test_running_scheduler_and_archiver_follow_and_the_status_is_safe_again(
    machine: Machine, new_cluster: tuple[Plane, BorgServer], lab_directory: Path, postgres: LabPostgres
) -> None:
    machine.use_directory_node()
    shutil.copy(new_cluster[0].running.kubeconfig, "kubeconfig")
    with ExitStack() as stack, ExitStack() as old, sink() as receiver:
        Path("dsn").write_text(start_database(old, lab_directory, "old").address("postgres"))
        Path("notify").write_text(f"json://{receiver.address}/")
        Path("ping").write_text(f"http://{receiver.address}/")
        target = {"server_type": SERVER_TYPE, "location": "fsn1", "image": "debian-13", "load_balancer": "shop"}
        changes: dict[Any, Any] = {
            ("databases", 0, "continuous"): True,
            ("notify",): {"urls": [{"file": "notify"}], "ping": {"backup": {"file": "ping"}}},
            ("schedule",): dict.fromkeys(("prune", "verify", "verify_deep", "reap")) | {"backup": "0 0 1 1 *"},
            ("targets", "new", "databases"): [{"name": "shop", "dsn": {"env": "SPARE_DSN"}}],
            **{("targets", "new", key): value for key, value in target.items()},
        }
        update_config(machine.file, changes)
        drkit("backup")
        create_key()
        drkit("status", "accept", "risk/onsite/cluster", "risk/onsite/databases")
        log = stack.enter_context(Path("log").open("w"))
        scheduler = stack.enter_context(subprocess.Popen([*process.DRKIT_ARGV, "setup", "schedule", "run"], stderr=log))
        stack.callback(scheduler.terminate)
        old.close()
        until(lambda: "WAL archiving failed" in Path("log").read_text(), 120)
        assert CliRunner().invoke(app, ["setup", "schedule", "once", "backup"]).exit_code

        new = start_database(stack, lab_directory, "restored")
        machine.patch.setenv("SPARE_DSN", new.address("postgres"))
        machine.finish_restore()
        assert "point your applications at the restored database/shop" in drkit("restore", "protect").stdout
        with new.dsn("postgres").connect() as connection:
            until(lambda: connection.execute("select from pg_replication_slots where active").rowcount, 120)
        machine.patch.setenv("SPARE_DSN", postgres.address("for_the_next_disaster"))
        drkit("restore", "protect")
        assert "shop: BACKED UP" in drkit("status").stdout  # this journal proves no rebuild
