"""drkit's share of the ten connections of a Storage Box. A slot is an ``flock``, so threads compete as processes do."""

from __future__ import annotations

import shlex
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from drkit.common.waiting import NotReady
from drkit.config.sections import VaultSsh
from drkit.vault.borg_command import Purpose
from drkit.vault.connection_budget import ConnectionBudget
from drkit.vault.ssh_multiplexer import Multiplexer
from drkit_lab.storage_box_server import LoopbackStorageBox, run_storage_box
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@contextmanager
def busy(connection: Multiplexer, account: LoopbackStorageBox, purpose: Purpose = Purpose.ROUTINE) -> Iterator[None]:
    with connection.session(purpose) as ssh:
        argv = [*shlex.split(ssh.command), "-p", str(account.port), "127.0.0.1", "pwd"]
        assert subprocess.check_output(argv) == b"/home\n"
        yield


def test_routine_work_waits_while_a_restore_and_the_wal_connect(tmp_path: Path) -> None:
    with run_storage_box(tmp_path) as account, ThreadPoolExecutor() as pool, ExitStack() as stack:
        url = account.url("vault")

        def new_connection() -> Multiplexer:
            login = VaultSsh(key=account.full_key, known_hosts=account.known_hosts)
            return stack.enter_context(closing(Multiplexer(url, login)))

        def run_job(connection: Multiplexer) -> None:
            with busy(connection, account):
                pass

        for _ in range(5):
            stack.enter_context(busy(new_connection(), account))

        sixth = new_connection()
        with busy(sixth, account):
            seventh = pool.submit(run_job, new_connection())
            until(ConnectionBudget(url).demand.is_raised)

            for purpose in (Purpose.WAL, Purpose.RESTORE, Purpose.RESTORE):
                stack.enter_context(busy(new_connection(), account, purpose))
            assert not seventh.done()

        # The idle connection gives way, and opens again when it is needed.
        seventh.result()
        run_job(sixth)


def test_transfers_leave_slots_to_commands_and_all_slots_are_ten() -> None:
    budget = ConnectionBudget("ssh://u1@box:23/./cluster")

    slots = list(iter(lambda: budget.take_for_transfer(Purpose.ROUTINE), None))
    slots += iter(lambda: budget.take_for_transfer(Purpose.RESTORE), None)
    slots.append(budget.take(Purpose.ROUTINE, has_another=False))
    with pytest.raises(NotReady):
        budget.take(Purpose.ROUTINE, has_another=False)

    slots += [budget.take(purpose, has_another=True) for purpose in (*Purpose, Purpose.RESTORE)]
    assert len(slots) == 10
    for purpose in Purpose:
        with pytest.raises(NotReady):
            ConnectionBudget("ssh://u1@box:23/./databases").take(purpose, has_another=True)

    slots.append(ConnectionBudget("ssh://u2@box:23/./cluster").wait_for_login())
    for slot in slots:
        slot.close()
