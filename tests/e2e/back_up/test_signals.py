"""Every wait ends within ten seconds of a signal."""

from __future__ import annotations

import ctypes
import fcntl
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from drkit.cluster.kube.client import connect
from drkit.cluster.lease import LeaseTiming, acquire_lease, read_holder
from tests.support.draws import draw
from tests.support.kube.api_server import memory_api, resource
from tests.support.kube.kubeconfigs import kubeconfig
from tests.support.processes import descendants, is_alive
from tests.support.site import Site, finish
from tests.support.waiting import until

pytestmark = pytest.mark.hours


_WAITING = "select 1 from pg_stat_activity where datname = %s and wait_event_type = 'Lock'"
_COMMAND = """import sys, threading
from concurrent.futures import ThreadPoolExecutor
from drkit.cli.common import handle_errors
from drkit.common import shutdown

def ready():
    print("ready", file=sys.stderr, flush=True)

def thread(**_):
    with ThreadPoolExecutor() as pool:
        future = pool.submit(threading.Event().wait)
        ready()
        future.result()

def sleep(**_):
    ready()
    threading.Event().wait()

def revert(**_):
    with shutdown.reverting():
        try:
            ready()
            threading.Event().wait()
        finally:
            ready()
            print(input(), file=sys.stderr)

sys.modules["pydantic"] = None  # on a busy machine, there is no time to import it before the deadline
shutdown.start_exit_timer()
handle_errors(globals()[sys.argv[1]])(as_json=True)
"""


def assert_stops(child: subprocess.Popen[str], number: int = signal.SIGTERM) -> str:
    """Signal a command, and return its error message."""
    children = descendants(child.pid)
    child.send_signal(number)
    result = finish(child, 10)
    assert result.status == 130, result.err
    until(lambda: not any(map(is_alive, children)), 10)
    return str(result.json()["error"]["message"])


def use_api(site: Site, url: str) -> None:
    cluster = f"{{name: shop, vaults: [databases], kubeconfig: {kubeconfig(site.path, url)}}}"
    site.config.write_text(site.config.read_text().replace("{name: shop}", cluster))


@pytest.fixture
def silent_server() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(60)
        yield server


@pytest.mark.parametrize("table", ["pg_extension", "customer"])
def test_backup_leaves_the_queue_of_a_database_lock(site: Site, small_database: str, table: str) -> None:
    site.write({"shop": small_database})
    with site.connect("postgres") as observer, site.connect(small_database) as owner, owner.transaction():
        owner.execute(f"lock table {table}")
        child = site.start("backup", "--json")
        until(lambda: any(site.path.glob("state/drkit/runs/*/*")))
        until(lambda: observer.execute(_WAITING, [small_database]).fetchall())
        assert assert_stops(child) == "interrupted; the archives of this run were removed"
        until(lambda: not observer.execute(_WAITING, [small_database]).fetchall(), 5)


@pytest.mark.parametrize(
    ("command", "peer", "number"),
    draw(
        [
            ("backups", "vault", signal.SIGINT),
            ("backups prune", "vault", signal.SIGTERM),
            ("backup", "database", signal.SIGTERM),
            ("drill audit", "api", signal.SIGTERM),
            ("setup check", "api", signal.SIGINT),
        ]
    ),
)
def test_wait_for_a_silent_server_ends(
    site: Site, silent_server: socket.socket, command: str, peer: str, number: int
) -> None:
    address = f"127.0.0.1:{silent_server.getsockname()[1]}"
    site.write({"shop": "postgres"}, url=f"ssh://box@{address}/./vault" if peer == "vault" else "vault")
    if peer == "database":
        (site.path / "from-0.dsn").write_text(f"postgresql://{address}/shop?connect_timeout=600")
    if peer == "api":
        use_api(site, f"http://{address}")
    child = site.start(*command.split(), "--json")
    with silent_server.accept()[0]:
        assert assert_stops(child, number).startswith("interrupted")


def wait_for_message(child: subprocess.Popen[str], text: str) -> None:
    assert child.stderr is not None
    assert any(text in line for line in child.stderr)


def test_waits_for_the_locks_of_a_vault_end(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    site.run("backup")
    (file,) = site.path.glob("state/**/vault-*.lock")
    with file.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        child = site.start("backup", "--json")
        wait_for_message(child, "waiting for vault")
        assert "cleanup" not in assert_stops(child)

    holder = site.vault / "lock.exclusive/another-machine.1-0"
    holder.parent.mkdir()
    holder.touch()
    os.utime(site.vault, (0, 0))
    child = site.start("backup", "--json")
    until(lambda: site.vault.stat().st_mtime)  # Borg has prepared its own lock
    assert "cleanup" not in assert_stops(child)
    assert holder.exists()


def test_wait_for_the_lease_ends(site: Site) -> None:
    patch = "{apiVersion: apps/v1, kind: Deployment, metadata: {namespace: shop, name: web}, spec: {replicas: 2}}"
    site.write({"shop": "postgres"}, extra_yaml=f"patches: [{patch}]")
    with memory_api() as server:
        server.resources.append(resource("leases", "Lease", "coordination.k8s.io"))
        use_api(site, server.url)
        api = connect(server.access)
        with acquire_lease(api, "drill", timing=LeaseTiming(renew_interval=600)):
            holder = read_holder(api)
            child = site.start("drill", "harden", "--json")
            wait_for_message(child, "is held by drill")
            assert "cleanup" not in assert_stops(child)
            assert read_holder(api) == holder


def start_command(site: Site, function: str) -> subprocess.Popen[str]:
    argv = ["env", "--default-signal=HUP", sys.executable, "-c", _COMMAND, function]
    pipe = subprocess.PIPE
    child = subprocess.Popen(argv, env=site.env(), stdin=pipe, stdout=pipe, stderr=pipe, text=True)
    wait_for_message(child, "ready")
    return child


def test_deadline_ends_any_wait_but_a_revert(site: Site) -> None:
    with start_command(site, "revert") as reverting:
        reverting.terminate()
        assert assert_stops(start_command(site, "thread")) == "interrupted; the cleanup did not finish in time"
        assert reverting.communicate("reverted\n", timeout=10)[1].startswith("ready\nreverted\n")


def test_another_signal_does_not_interrupt_a_revert(site: Site) -> None:
    with start_command(site, "revert") as child:
        child.terminate()
        wait_for_message(child, "ready")
        child.send_signal(signal.SIGHUP)
        assert child.communicate("reverted\n", timeout=10)[1].startswith("reverted\n")


def test_signal_to_another_thread_interrupts_the_main_thread(site: Site) -> None:
    """Any thread can receive a signal for the process: signal(7)."""
    child = start_command(site, "sleep")
    tasks = Path(f"/proc/{child.pid}/task")
    until(lambda: ") S " in (tasks / f"{child.pid}/stat").read_text())
    thread = next(int(task.name) for task in tasks.iterdir() if task.name != str(child.pid))
    assert ctypes.CDLL(None).tgkill(child.pid, thread, signal.SIGTERM) == 0
    assert finish(child, 20).json()["error"]["message"] == "interrupted"
