"""Shared fixtures: one PostgreSQL server and one lab per session, a site and databases per test."""

from __future__ import annotations

import functools
import gc
import itertools
import os
import re
import shutil
import signal
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from docker import DockerClient
from hypothesis import HealthCheck, settings
from psycopg import sql

from drkit.common import process, progress, redaction
from drkit.common.progress import LOG_FORMAT_VARIABLE
from drkit.sources.postgres.restore.staging_database import staging_name
from drkit_lab.docker_engine import connect
from drkit_lab.postgres import LabPostgres
from drkit_lab.releases import STAND_IN_DEPLOYMENT
from drkit_lab.storage_box_server import BorgServer, run_borg_server
from tests.support.derived_keys import DerivedKeys
from tests.support.durations import read_durations
from tests.support.forked_borg import fork_guarded_borg, fork_served_borg
from tests.support.hetzner import hetzner_openapi
from tests.support.lab.admin_machine import build_admin_image
from tests.support.lab.cluster_queries import get_object
from tests.support.lab.lab_commands import LabUser, StartLab
from tests.support.postgres import stand_in_image, versions
from tests.support.postgres.schemas import SMALL_SCHEMA
from tests.support.security.simulation import Simulation
from tests.support.site import Site
from tests.support.stages import not_applicable

pytest_plugins = ["tests.support.cloudflare_account", "tests.support.stages", "tests.support.traffic.public_dns"]

_numbers = itertools.count(1)
_TEST_LAB_NAME = re.compile(r"test-(\d+)(-.*)?")

# Time limits would make results depend on the machine's load.
settings.register_profile("drkit", max_examples=40, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("drkit")

# As in drkit's entry point. With the default, collection spends seconds searching for cycles.
gc.set_threshold(50_000)


@pytest.fixture(autouse=True)
def _default_output(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the developer's terminal, and switches that an earlier test parsed, from changing the output."""
    for variable in ("COLUMNS", "DRKIT_VERBOSE", "DRKIT_DEBUG", LOG_FORMAT_VARIABLE):
        monkeypatch.delenv(variable, raising=False)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Start new files first, and then long ones.

    The shared lab runs until the end, so it comes after the tests with their own labs.
    """
    seconds = Counter[str]()
    for part, duration in read_durations().items():
        seconds[part.file] += duration

    def start_order(item: pytest.Item) -> tuple[bool, bool, float]:
        # A contract suite requests the fixture at run time, for its parameter "lab".
        uses_shared_lab = "lab" in getattr(item, "fixturenames", ()) or "[lab" in item.name
        if uses_shared_lab:
            return True, False, 0

        file, _, _ = item.nodeid.partition("::")
        return False, file in seconds, -seconds[file]

    items.sort(key=start_order)


def pytest_collection_finish() -> None:
    """Exempt modules and collected tests from garbage collection, whose pauses would disturb timed tests."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _reset_process_state() -> Iterator[None]:
    """Revert what a command that runs in this process leaves behind: signal handlers, shutdown flags and its log."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)
    process.allow_spawning()
    process.clear_interrupt()
    progress._recent_messages.clear()


@pytest.fixture(autouse=True)
def _forget_secrets(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a secret that one test registers from being masked in the output of later tests."""
    monkeypatch.setattr(redaction, "_secrets", set(redaction._secrets))


@pytest.fixture(autouse=True)
def _hetzner_openapi() -> Iterator[None]:
    """Validate all traffic of the Hetzner stand-in against Hetzner's OpenAPI document."""
    with hetzner_openapi.recorded() as exchanges:
        yield
    violations = sorted({violation for exchange in exchanges for violation in hetzner_openapi.violations(exchange)})
    assert not violations, "\n".join(violations)


@pytest.fixture
def tmp_path(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Path]:
    """Empty the directory of a test that has passed. It may be in memory, which a long run would fill.

    pytest's ``tmp_path_retention_policy`` gives the same path to the next test, but drkit remembers its vaults by path.
    """
    earlier_failures = request.session.testsfailed
    yield tmp_path

    if request.session.testsfailed == earlier_failures:
        shutil.rmtree(tmp_path, ignore_errors=True)
        tmp_path.mkdir(exist_ok=True)


@pytest.fixture(scope="session")
def lab_directory() -> Iterator[Path]:
    """Yield a directory that unprivileged servers can enter, unlike pytest's temporary directories."""
    directory = Path(tempfile.mkdtemp())  # short, because the path of a socket has at most 107 bytes
    directory.chmod(0o755)
    yield directory
    shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture(scope="session", autouse=True)
def _default_postgresql() -> Iterator[None]:
    """Give every test the reference cluster's version of PostgreSQL, whatever this machine has."""
    with versions.on_path(versions.DEFAULT):
        yield


@pytest.fixture(scope="session")
def postgres(lab_directory: Path) -> Iterator[LabPostgres]:
    """Run the shared PostgreSQL server. Each test creates its own databases in it."""
    with versions.run_server(lab_directory) as running:
        yield running


@pytest.fixture(scope="session")
def scratch_image(postgres: LabPostgres) -> str:
    """Return a ``scratch_image`` setting for the server's version. Skip the test without Docker."""
    return stand_in_image.ensure(postgres.major)


@pytest.fixture
def database(postgres: LabPostgres) -> Iterator[Callable[..., str]]:
    """Yield a factory for databases, which are dropped after the test."""
    created: list[str] = []

    def make(script: str = "", name: str | None = None) -> str:
        chosen = name or f"test_{next(_numbers)}"
        created.append(chosen)
        with postgres.dsn("postgres").connect() as admin:
            admin.execute(sql.SQL("create database {}").format(sql.Identifier(chosen)))
        if script:
            with postgres.dsn(chosen).connect() as connection:
                connection.execute(script)
        return chosen

    yield make
    with postgres.dsn("postgres").connect() as admin:
        for name in created:
            admin.execute(sql.SQL("drop database if exists {} with (force)").format(sql.Identifier(name)))


@pytest.fixture
def absent_database(postgres: LabPostgres) -> Iterator[Callable[..., str]]:
    """Yield a factory for unused database names. Databases with these names are dropped after the test."""
    names: list[str] = []

    def name(chosen: str | None = None) -> str:
        names.append(chosen or f"absent_{next(_numbers)}")
        return names[-1]

    yield name
    with postgres.dsn("postgres").connect() as admin:
        for database_name in itertools.chain(names, map(staging_name, names)):
            admin.execute(sql.SQL("drop database if exists {} with (force)").format(sql.Identifier(database_name)))


@pytest.fixture
def site(tmp_path: Path, postgres: LabPostgres) -> Site:
    """Return a user's working directory without a configuration."""
    return Site(tmp_path, postgres, forked=True)


@pytest.fixture
def simulation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Simulation:
    """Return an empty vault in memory with a clock that the test sets."""
    return Simulation(tmp_path, monkeypatch)


@pytest.fixture(autouse=True)
def _isolate_child_processes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Track this test's child processes separately, so that stopping them all spares the shared servers."""
    monkeypatch.setattr(process, "_children", set())


@pytest.fixture(scope="session")
def forked_borg() -> Iterator[tuple[str, ...]]:
    with fork_guarded_borg() as command:
        yield command


@pytest.fixture(scope="session")
def served_borg() -> Iterator[str]:
    with fork_served_borg() as program:
        yield program


@pytest.fixture(scope="module", autouse=True)
def _fork_borg(request: pytest.FixtureRequest) -> Iterator[None]:
    """Start Borg without the cost of its imports. This has the scope of the fixtures that make shared backups."""
    needs_own_borg = request.node.get_closest_marker("own_borg")

    with pytest.MonkeyPatch.context() as patch:
        if not needs_own_borg:
            patch.setattr("drkit.vault.borg.BORG", request.getfixturevalue("forked_borg"))

            served_borg = request.getfixturevalue("served_borg")
            patch.setattr("drkit_lab.storage_box_server.find_borg", lambda: served_borg)

        yield


@pytest.fixture(scope="session", autouse=True)
def _cache_derived_keys(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("drkit.vault.borg.derive_key", DerivedKeys(tmp_path_factory.mktemp("derived-keys")))
        yield


@pytest.fixture
def borg_server(lab_directory: Path) -> Iterator[BorgServer]:
    """Run a Storage Box stand-in for this test."""
    directory = Path(tempfile.mkdtemp(prefix="box-", dir=lab_directory))
    with run_borg_server(directory) as running:
        yield running
    shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture(scope="session")
def admin_image(docker_engine: DockerClient) -> Iterator[Callable[[], str]]:
    """Yield a function that builds the image of the owner's machine once, and returns its tag."""
    build = functools.cache(lambda: build_admin_image(docker_engine))
    yield build
    if build.cache_info().currsize:
        docker_engine.images.remove(build())  # each change to drkit makes another one


@pytest.fixture
def small_database(database: Callable[..., str]) -> str:
    """Create a database with two small tables."""
    return database(SMALL_SCHEMA)


@pytest.fixture(scope="session")
def docker_engine() -> DockerClient:
    """Connect to Docker. Without an engine, dependent tests fail and are not skipped."""
    return connect()


@pytest.fixture(scope="session")
def lab_user(docker_engine: DockerClient, lab_directory: Path) -> Iterator[LabUser]:
    """Yield a runner for ``drkit lab``, and remove its labs after the session."""
    from drkit_lab import containers  # noqa: PLC0415 - needs the package docker, which the fixture above checks

    for name in containers.list_labs(docker_engine):
        match = _TEST_LAB_NAME.fullmatch(name)
        if match and not os.path.exists(f"/proc/{match[1]}"):  # noqa: PTH110 - a name, not a file
            containers.remove_all(docker_engine, name)
    user = LabUser(lab_directory / "lab-user", f"test-{os.getpid()}")
    user.home.mkdir()
    yield user
    for name in containers.list_labs(docker_engine):
        if name == user.prefix or name.startswith(f"{user.prefix}-"):
            user.run("down", name=name)


@pytest.fixture(scope="module")
def start_lab(lab_user: LabUser) -> Iterator[StartLab]:
    """Yield a function that starts a lab for one module. It is removed even if the fixture that started it fails."""
    names: list[str] = []

    def start(suffix: str, *options: str) -> dict[str, Any]:
        names.append(f"{lab_user.prefix}-{suffix}")
        status: dict[str, Any] = lab_user.run("up", *options, "--json", name=names[-1]).json()
        return status

    yield start
    for name in names:
        lab_user.run("down", name=name)


@pytest.fixture(scope="session")
def lab(lab_user: LabUser) -> dict[str, object]:
    """Start the shared lab (one server, two agents) and return its status. Tests must revert their changes."""
    status: dict[str, object] = lab_user.run("up", "--json", name=lab_user.prefix).json()
    return status


@pytest.fixture(scope="session")
def workload(lab_user: LabUser, lab: dict[str, object]) -> dict[str, object]:
    """Deploy the sample workload to the shared lab and return the lab's status."""
    status: dict[str, object] = lab_user.run("up", "--workload", "--json", name=lab_user.prefix).json()
    return status


@pytest.fixture
def operator_stand_in(workload: dict[str, Any]) -> None:
    """Limit a test to a shared lab that runs the stand-in for CloudNativePG."""
    if get_object(workload, "deployment", STAND_IN_DEPLOYMENT, "cnpg-system") is None:
        not_applicable("the lab runs the real CloudNativePG")


@pytest.fixture(scope="session", autouse=True)
def _own_state(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keep tests out of the user's state, where the id of an earlier lab's vault would refuse the next one."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))
        patch.setenv("DRKIT_INSTALL_SERVICE", "0")
        patch.setenv("DRKIT_DOWNLOAD_PROGRAMS", "0")
        patch.setenv("DRKIT_PROGRAMS_DIR", "/nonexistent")  # hides this machine's own downloads
        patch.setenv("DRKIT_RETRY_SECONDS", "0")  # what a test breaks stays broken, unless it tests the retries
        patch.setenv("HCLOUD_ENDPOINT", "http://127.0.0.1:1")  # a test without a stand-in must not reach Hetzner
        patch.setenv("CLOUDFLARE_BASE_URL", "http://127.0.0.1:1")
        patch.delenv("HETZNER_ENDPOINT", raising=False)
        yield
