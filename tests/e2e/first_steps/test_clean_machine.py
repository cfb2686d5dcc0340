"""A new user's first hour on Debian 13, with the commands of the README and the quick start.

Each test has its own machine, so that neither can rely on a package that the other one has installed.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from docker import DockerClient

from tests.support.guide_reader import fill_in
from tests.support.http_sink import sink
from tests.support.installation import install_commands
from tests.support.lab.admin_machine import AdminMachine
from tests.support.lab.clean_machine import CLONE, SUDO, clean_machine, host_address
from tests.support.lab.lab_commands import COLD_START_SECONDS
from tests.support.recovery_key import PasswordManager
from tests.support.runbooks import document
from tests.support.terminal import Answers

pytestmark = [pytest.mark.docker, pytest.mark.timeout(COLD_START_SECONDS)]

LOGIN = "shop:shop-password@localhost"
CREATE_SHOP = f"""
sudo -iu postgres psql -c "create user shop createdb password 'shop-password'" -c 'create database shop owner shop'
psql postgresql://{LOGIN}/shop -c 'create table orders as select generate_series(1, 100) as id'
"""


@pytest.fixture
def machine(docker_engine: DockerClient) -> Iterator[AdminMachine]:
    with clean_machine(docker_engine) as running:
        yield running


@pytest.mark.release
def test_installation_and_quick_start(machine: AdminMachine) -> None:
    machine.type("sudo apt install python3 ca-certificates openssh-client postgresql", [SUDO])
    machine.type(f"cd {CLONE}\n{install_commands()}")
    machine.type(CREATE_SHOP, [SUDO])

    init, status, accept, restore = fill_in(document("docs/quick-start.md"), {"USER:PASSWORD@HOST": LOGIN}).blocks
    with sink(host_address(machine)) as inbox:
        answers: Answers = [
            ("Store them in", ""),
            ("NOTIFY_URL (not shown", "owner@example.org"),
            ("NOTIFY_URL (not shown", f"json://{inbox.address}/message"),
            ("PING_URL (not shown", f"http://{inbox.address}/ping"),
            PasswordManager().store_and_paste,
            ("Start?", "y"),
            SUDO,
        ]
        assert "the backup was restored in a test" in machine.type(init.text, answers)
        machine.type("systemctl is-enabled drkit\nsystemctl is-active drkit")

        # This test has no second machine, so it declares the default directory to be one.
        machine.type("drkit init --offsite")
        machine.type(accept.text)
        assert "shop: SAFE" in machine.type(status.text)

    machine.type(restore.text)
    total = machine.type(f"psql postgresql://{LOGIN}/shop_restored -P pager=off -Atc 'select sum(id) from orders'")
    assert total.strip() == "5050"
