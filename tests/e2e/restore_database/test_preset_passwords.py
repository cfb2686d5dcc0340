"""Giving the accounts of an image's variables another password, in real database servers."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import pytest

from drkit.config.command_section import CommandSourceConfig
from drkit.sources.commands.dump_readers import buffered
from drkit.sources.commands.mongodb_users import read_users
from drkit.sources.commands.workload_pod import WorkloadPod, find_workload_pod
from tests.support.kube.command_pod import CommandPod, command_pod
from tests.support.kube.database_servers import PASSWORD, mongo_command, mongo_server, run_sql, sql_server

pytestmark = pytest.mark.slow

EARLIER = "it's \\ $earlier %s"


@pytest.fixture
def pod(tmp_path: Path) -> Iterator[CommandPod]:
    with command_pod(tmp_path) as running:
        yield running


def workload(pod: CommandPod, preset: str) -> WorkloadPod:
    return find_workload_pod(cast("Any", pod), CommandSourceConfig(workload="shop/db", preset=preset))


@pytest.mark.hours
@pytest.mark.parametrize("preset", ["mariadb", pytest.param("mysql", marks=pytest.mark.release)])
def test_root_and_the_application_get_theirs_at_once(pod: CommandPod, preset: str, tmp_path: Path) -> None:
    pod.env |= {"MYSQL_ROOT_PASSWORD": PASSWORD, "MYSQL_USER": "app", "MYSQL_PASSWORD": "current"}
    with sql_server(pod, preset, tmp_path / "data"):
        run_sql(pod, preset, "create user app@localhost identified by 'current'")

        passwords = {"MYSQL_ROOT_PASSWORD": "earlier root", "MYSQL_PASSWORD": EARLIER}
        assert workload(pod, preset).set_passwords(passwords, changed=()) == list(passwords)

        assert pod.run(preset, "-uapp", f"-p{EARLIER}", "-Ne", "select 1") == "1"
        assert pod.run(preset, "-uroot", "-pearlier root", "-Ne", "select 1") == "1"


@pytest.mark.hours
def test_mongodb_user_replaces_the_one_that_a_new_server_has_created(pod: CommandPod, tmp_path: Path) -> None:
    with mongo_server(pod, tmp_path / "old", replica_set=False):
        entry = pod.back_up(preset="mongodb")

    with pod.vault.open(entry.archive) as reader:
        (user,) = read_users(buffered(reader))
    assert user.accepts(PASSWORD)
    assert not user.accepts("rotated")

    with mongo_server(pod, tmp_path / "new", replica_set=False):
        assert mongo_command(int(pod.env["MONGODB_PORT_NUMBER"]), password=PASSWORD, updateUser="admin", pwd="rotated")
        pod.env["MONGO_INITDB_ROOT_PASSWORD"] = "rotated"

        other_passwords = {"MONGO_INITDB_ROOT_PASSWORD": [PASSWORD]}
        replace(workload(pod, "mongodb"), other_passwords=other_passwords).replace_users(user.document)

        pod.env["MONGO_INITDB_ROOT_PASSWORD"] = PASSWORD
        assert workload(pod, "mongodb").count() == {}
