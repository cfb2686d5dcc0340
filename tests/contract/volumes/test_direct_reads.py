"""A new node reads from the vault itself. Its sshd, the vault's sshd, Borg and PostgreSQL are real."""

import os
import re
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest

from drkit.common.errors import BackupFailed, SourceFailed, SourceInterrupted
from drkit.common.streams import MemoryStream
from drkit.sources.postgres.dsn_databases import open_dump
from drkit.sources.postgres.restore.load_and_verify import DumpOrigin
from drkit.sources.volumes import direct_reads, node_agent
from drkit.sources.volumes.direct_reads import DirectReads, NodeFeed, PodFeed
from drkit.sources.volumes.repository_routes import DirectRoute, RelayedRoute
from drkit.steps.base import StepCall
from drkit.vault import borg_command
from drkit.vault.borg import BorgVault
from drkit.vault.points.descriptor import SourceEntry
from drkit_lab.storage_box_server import BorgServer
from tests.support.builders import source
from tests.support.kube.command_pod import command_pod
from tests.support.kube.database_servers import PASSWORD, run_sql, sql_server
from tests.support.postgres import dump_routes
from tests.support.restore.step_runner import MANIFESTS, FakeStep, StepRunner, make_plan
from tests.support.volume_fixtures import (
    node_host,  # noqa: F401 - fixtures
    over_ssh,  # noqa: F401 - fixtures
    proxy,  # noqa: F401 - fixtures
    relayed,  # noqa: F401 - fixtures
    site,  # noqa: F401 - fixtures
)
from tests.support.volume_site import VolumeSite, contents

# ruff: noqa: F811 - a test names the imported fixtures
pytestmark = pytest.mark.hours

Adapt = Callable[[Sequence[str]], list[str]]
MEGABYTE = 1_000_000


@pytest.fixture
def direct(relayed: VolumeSite, monkeypatch: pytest.MonkeyPatch) -> VolumeSite:
    """Return a site whose node can reach the vault. They share this machine, so loopback is the right address."""
    monkeypatch.setattr(borg_command, "_LOOPBACK", re.compile("nowhere"))
    monkeypatch.setattr(direct_reads, "MIN_FED_BYTES", 0)
    return relayed


def record_input(site: VolumeSite, monkeypatch: pytest.MonkeyPatch) -> BytesIO:
    """Return what drkit sends to the node's agent from now on."""
    received = BytesIO()
    attach = site.node.attach

    @contextmanager
    def eavesdrop(argv: Sequence[str]) -> Iterator[Any]:
        with attach(argv) as running:
            write = running.write
            monkeypatch.setattr(running, "write", lambda data: (received.write(data), write(data)))
            yield running

    monkeypatch.setattr(site.node, "attach", eavesdrop)
    return received


def store(site: VolumeSite, stream: Any, name: str = "database/billing") -> SourceEntry:
    vault = site.site.vaults["cluster"]
    vault.create()
    stored = vault.store("archive", stream, file_name="content")

    return source(
        name,
        vault="cluster",
        archive=stored.archive.name,
        archive_id=stored.archive.archive_id,
        size=stored.size,
        sha256=stored.sha256,
        details=stream.details(),
    )


def call_for(site: VolumeSite, entry: SourceEntry, *, new_nodes: Sequence[str] = ("k3s-w1",)) -> StepCall:
    step = FakeStep(name="load", source=entry.name)
    return StepRunner(make_plan(step, new_nodes=new_nodes), [entry], site.site.vaults).call(step)


@pytest.mark.slow
def test_volume_does_not_pass_through_this_machine_and_no_key_reaches_the_node(
    direct: VolumeSite, borg_server: BorgServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    (direct.root / "video").write_bytes(os.urandom(10 * MEGABYTE))
    original = contents(direct.root)
    direct.back_up()
    direct.lose_files()

    received = record_input(direct, monkeypatch)
    direct.load()

    assert contents(direct.root) == original
    assert received.tell() < MEGABYTE
    assert max(borg_server.key.read_bytes().split(), key=len) not in received.getvalue()


def test_volume_passes_through_this_machine_if_the_node_cannot_log_in(
    direct: VolumeSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    (direct.root / "letter").write_text("dear reader")
    direct.back_up()
    direct.lose_files()

    # Like a Storage Box that accepts logins only from certain addresses.
    monkeypatch.setattr(DirectRoute, "sign", lambda *_: b"rejected")
    direct.load()

    assert contents(direct.root) == {"letter": b"dear reader"}
    reporter: Any = direct.steps.context.reporter
    assert "k3s-w1 cannot read from the vault, so its data passes through this machine" in "".join(reporter.notes)


@pytest.mark.slow
def test_old_worker_gets_no_login(direct: VolumeSite, monkeypatch: pytest.MonkeyPatch) -> None:
    with MemoryStream(b"content", {}) as stream:
        entry = store(direct, stream)
    assert NodeFeed.on(call_for(direct, entry, new_nodes=["another"]), direct.node) is None

    def log_in_anyway(repository: BorgVault) -> RelayedRoute:
        """Let the agent act like that of a hacked worker, which knows the vault's address and public key."""
        route = RelayedRoute(repository)
        monkeypatch.setattr(route, "open", DirectRoute(repository).open)
        return route

    monkeypatch.setattr(node_agent, "RelayedRoute", log_in_anyway)
    (direct.root / "letter").write_text("dear reader")

    with pytest.raises(BackupFailed, match="the node asked for a login to the vault"):
        direct.back_up()


def test_file_that_a_compaction_has_moved_is_read_on_this_machine(
    direct: VolumeSite, borg_server: BorgServer, tmp_path: Path
) -> None:
    with MemoryStream(os.urandom(MEGABYTE), {}) as stream:
        call = call_for(direct, store(direct, stream))
    with MemoryStream(b"so that the manifest is in another segment", {}) as stream:
        direct.site.vaults["cluster"].store("later", stream, file_name="content")

    segments = (path for path in (borg_server.storage / "vault/data").rglob("*") if path.is_file())
    largest_segment = max(segments, key=lambda path: path.stat().st_size)
    feed = NodeFeed.on(call, direct.node)
    largest_segment.unlink()

    assert feed
    with pytest.raises(SourceInterrupted, match="cannot read"):
        feed.pipe(["sh", "-c", 'echo started >>"$0"; cat >/dev/null', str(tmp_path / "starts")])

    assert (tmp_path / "starts").read_text() == "started\n"
    assert call.context.shared(DirectReads).vault_for(call.source) is None


def test_next_run_of_a_step_stops_the_agent_that_has_outlived_its_connection(direct: VolumeSite) -> None:
    """The node does not notice that a laptop sleeps."""
    with MemoryStream(b"content", {}) as stream:
        feed = NodeFeed.on(call_for(direct, store(direct, stream)), direct.node)

    assert feed
    with feed.start(["cat"]) as earlier:
        earlier.write(b"running")
        assert os.read(earlier.fileno(), 100) == b"running"

        feed.pipe(["grep", "-qx", "content"])

        with pytest.raises(SourceFailed):
            earlier.finish()


def test_failed_program_is_reported_with_its_output(direct: VolumeSite) -> None:
    with MemoryStream(os.urandom(5 * MEGABYTE), {}) as stream:
        feed = NodeFeed.on(call_for(direct, store(direct, stream)), direct.node)

    assert feed
    with pytest.raises(SourceFailed, match=r"status 7\nthe disk is full"):
        feed.pipe(["sh", "-c", "head -c 1000 >/dev/null; echo the disk is full >&2; exit 7"])


def run_pods_on_the_node(
    site: VolumeSite, monkeypatch: pytest.MonkeyPatch, environment: Mapping[str, str], adapt: Adapt = list
) -> None:
    """Let env take the place of containerd, because a pod of these tests is a directory of this machine."""

    @contextmanager
    def open_feed(call: StepCall, *_: str) -> Iterator[PodFeed]:
        yield PodFeed(NodeFeed(call=call, node=site.node, vault=site.site.vaults["cluster"]), container_id="")

    variables = [f"{name}={value}" for name, value in environment.items()]
    monkeypatch.setattr(PodFeed, "open", open_feed)
    monkeypatch.setattr(PodFeed, "_command", lambda _, argv: ["setsid", "-w", "env", *variables, *adapt(argv)])
    monkeypatch.setattr(BorgVault, "open", lambda *_: pytest.fail("this machine has read from the vault"))


def test_only_the_start_of_a_dump_reaches_this_machine(direct: VolumeSite, monkeypatch: pytest.MonkeyPatch) -> None:
    total = "select count(*), sum(hashtext(body)) from letter"

    with dump_routes.start_server(Path(tempfile.gettempdir())) as server:
        server.create("create table letter as select md5(id::text) as body from generate_series(1, 300000) id")
        expected = server.sql(total)
        with open_dump(server.access(), checksums=True) as dump:
            entry = store(direct, dump)
        server.clear()

        access: Any = server.access("pod")
        run_pods_on_the_node(direct, monkeypatch, access.kube.environment, access.kube.local_command)
        received = record_input(direct, monkeypatch)

        call = call_for(direct, entry)
        result = dump_routes.CaseBackup(entry, DumpOrigin(call.vault, call.task, call)).restore(access)

        assert result.warnings == []
        assert server.sql(total) == expected
        assert received.tell() < entry.size / 10


def test_mariadb_is_loaded_and_counted_on_its_node(
    direct: VolumeSite, monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> None:
    directory = tmp_path_factory.mktemp("pod")
    fill = "CREATE DATABASE shop; USE shop; CREATE TABLE letter AS SELECT MD5(seq) AS body FROM seq_1_to_50000"
    total = "SELECT COUNT(*), SUM(CRC32(body)) FROM shop.letter"

    with command_pod(directory) as pod, sql_server(pod, "mariadb", directory / "data"):
        pod.env["MYSQL_ROOT_PASSWORD"] = PASSWORD
        run_sql(pod, "mariadb", fill)
        expected = run_sql(pod, "mariadb", total)

        source = pod.source(preset="mariadb")
        with source.open() as dump:
            entry = store(direct, dump, source.name)
        run_sql(pod, "mariadb", "DROP DATABASE shop")

        pod.vault = direct.site.vaults["cluster"]  # type: ignore[assignment]
        pod.commands.clear()
        run_pods_on_the_node(direct, monkeypatch, pod.env)

        assert pod.restore(entry, MANIFESTS) == []
        assert pod.result.records == 50_000
        assert run_sql(pod, "mariadb", total) == expected
        assert not any("backup" in command for command in pod.commands)  # no dump has passed through the API
