"""``verify --deep`` loads the dump of each preset in each kind of sandbox, and blames only a dump that is bad."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from drkit.common.errors import CannotRestoreHere, PreflightFailed, VerificationFailed
from drkit.common.findings import Finding
from drkit.common.sandbox.supervisor import BUBBLEWRAP, LANDLOCK
from drkit.sources.downloads.catalog import server_download
from drkit.sources.downloads.consent import CONSENT_VARIABLE
from drkit.sources.downloads.store import DIRECTORY_VARIABLE, downloaded_bin_dirs, ensure_download
from drkit.sources.interfaces.trial_restore import try_restore
from drkit.vault.points.descriptor import SourceEntry
from tests.support.draws import draw
from tests.support.kube.command_pod import CommandPod, command_pod
from tests.support.kube.database_servers import PASSWORD, mongo_server, redis_server, run_sql, sql_server
from tests.support.security.sandboxes import use_sandbox
from tests.support.site import Site
from tests.support.vault.verify_source import ContentReport, verify_source
from tests.support.waiting import until

pytestmark = pytest.mark.hours


@pytest.fixture
def pod(tmp_path: Path) -> Iterator[CommandPod]:
    with command_pod(tmp_path) as running:
        yield running


def back_up_one_record(pod: CommandPod, preset: str) -> SourceEntry:
    data = pod.scratch.parent / "data"
    if preset == "redis":
        with redis_server(pod) as cli:
            pod.run(*cli, "set", "key", "content")
            return pod.back_up(preset=preset)

    if preset == "mongodb":
        with mongo_server(pod, data, replica_set=False) as login:
            pod.run("mongoimport", *login, stdin="{}")
            return pod.back_up(preset=preset)

    pod.env["MYSQL_ROOT_PASSWORD"] = PASSWORD
    with sql_server(pod, preset, data):
        run_sql(pod, preset, "CREATE DATABASE app; CREATE TABLE app.t SELECT 1 n")
        return pod.back_up(preset=preset)


@pytest.mark.parametrize("preset", draw(["mariadb", "mysql", "mongodb", "redis"], 1))
def test_dump_loads_under_landlock(pod: CommandPod, monkeypatch: pytest.MonkeyPatch, preset: str) -> None:
    """Pods and the systemd unit have no other sandbox."""
    use_sandbox(monkeypatch, LANDLOCK)
    entry = back_up_one_record(pod, preset)
    assert sum(entry.details["counts"].values()) == 1
    assert pod.verify(entry) == ContentReport()


@pytest.fixture
def downloads(lab_directory: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Allow downloads, and yield their empty directory. As in a pod, there is neither Docker nor bubblewrap."""
    use_sandbox(monkeypatch, LANDLOCK)
    monkeypatch.setenv("DOCKER_HOST", "unix:///nowhere")
    monkeypatch.setenv(CONSENT_VARIABLE, "1")

    with TemporaryDirectory(dir=lab_directory) as directory:
        Path(directory).chmod(0o755)
        monkeypatch.setenv(DIRECTORY_VARIABLE, directory)
        yield Path(directory)


def test_missing_server_is_downloaded_once(pod: CommandPod, downloads: Path) -> None:
    entry = back_up_one_record(pod, "redis")
    interrupted = downloads / "redis-7.4/bin/left-over"
    interrupted.mkdir(parents=True)

    with ThreadPoolExecutor() as pool:
        reports = [pool.submit(verify_source, pod.vault, entry) for _ in range(2)]

    assert [report.result() for report in reports] == [ContentReport()] * 2
    assert downloaded_bin_dirs() == [interrupted.parent]
    assert not interrupted.exists()


@pytest.mark.release
@pytest.mark.parametrize(
    ("preset", "series"), draw([("mariadb", "11.8"), ("mariadb", "10.11"), ("mysql", "8.4"), ("mongodb", "8.0")], 1)
)
def test_dump_loads_into_a_downloaded_server(pod: CommandPod, downloads: Path, preset: str, series: str) -> None:
    entry = back_up_one_record(pod, preset)

    assert verify_source(pod.vault, entry.replace(details={**entry.details, "series": series})) == ContentReport()
    assert downloaded_bin_dirs() == [downloads / f"{preset}-{series}/bin"]


def test_version_that_does_not_exist_leaves_nothing(downloads: Path) -> None:
    with pytest.raises(PreflightFailed, match=r"cannot download Redis 99\.9 from conda-forge: .*"):
        ensure_download(server_download("redis-server", "99.9"))

    assert [path.name for path in downloads.iterdir()] == ["locks"]


@pytest.mark.release
def test_postgresql_is_downloaded_with_its_extension(site: Site, small_database: str, downloads: Path) -> None:
    site.write({"shop": small_database})
    with site.connect(small_database) as connection:
        connection.execute("create extension vector; create table embeddings as select '[1,2]'::vector")
    site.run("backup")

    site.environment |= {"PATH": os.defpath, "DOCKER_HOST": "unix:///nowhere", DIRECTORY_VARIABLE: str(downloads)}
    refused = site.run("verify", "--deep", expect=16)
    assert f"set {CONSENT_VARIABLE}=1" in refused.out + refused.err

    site.environment[CONSENT_VARIABLE] = "1"
    assert "downloading PostgreSQL 17 with pgvector" in site.run("verify", "--deep").err


@pytest.mark.slow
@pytest.mark.parametrize("mechanism", [BUBBLEWRAP, LANDLOCK])
def test_dump_reaches_no_file_and_no_network(
    pod: CommandPod, lab_directory: Path, monkeypatch: pytest.MonkeyPatch, mechanism: str
) -> None:
    use_sandbox(monkeypatch, mechanism)
    outside = lab_directory / f"outside-{mechanism}"
    outside.mkdir()
    outside.chmod(0o777)
    (outside / "secret").write_text("1")
    (outside / "secret").chmod(0o666)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        attack = f"""DELETE FROM app.t; SELECT 1 INTO OUTFILE '{outside}/planted'; system touch {outside}/planted;
            LOAD DATA INFILE '{outside}/secret' INTO TABLE app.t;
            LOAD DATA LOCAL INFILE '{outside}/secret' INTO TABLE app.t;
            INSTALL SONAME 'ha_federatedx';
            CREATE TABLE app.f ENGINE = FEDERATED CONNECTION = 'mysql://u@127.0.0.1:{listener.getsockname()[1]}/a/b';\n"""
        attack = re.sub(r"\n +", "\n", attack)  # the client opens a local file only if LOAD starts the statement
        entry = pod.edit_dump(back_up_one_record(pod, "mariadb"), {b"-- end": f"{attack}-- end".encode()})

        assert pod.verify(entry).problems == ("app.t has 0 of 1 rows",)
        listener.settimeout(0)
        with pytest.raises(BlockingIOError):
            listener.accept()
    assert not (outside / "planted").exists()


def test_only_a_damaged_snapshot_is_blamed(pod: CommandPod, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DOCKER_HOST", "unix:///nowhere")
    entry = back_up_one_record(pod, "redis")
    with pytest.raises(VerificationFailed, match="cannot be restored"):
        pod.verify(pod.edit_dump(entry, {b"content": b"changed"}))
    with pytest.raises(PreflightFailed, match="no room"):
        pod.verify(entry.replace(size=2**60))
    with pytest.raises(PreflightFailed, match=r"redis-server 4\.9 is not installed") as missing:
        pod.verify(entry.replace(details={**entry.details, "series": "4.9"}))
    assert f"set {CONSENT_VARIABLE}=1" in missing.value.hint


def test_dump_that_hangs_is_stopped(pod: CommandPod, lab_directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    entry = pod.edit_dump(back_up_one_record(pod, "mariadb"), {b"-- end": b"DO SLEEP(600);\n-- end"})
    (staging := lab_directory / "hanging").mkdir()
    monkeypatch.setenv("PATH", pod.search_path)
    (finding,) = try_restore(
        lambda: (Finding(message=text) for text in verify_source(pod.vault, entry, staging=staging).problems), 4
    )
    assert (finding.exit_code, finding.message) == (16, "no progress for 4 s")
    until(lambda: not list(staging.iterdir()))


def test_own_commands_are_never_run(pod: CommandPod) -> None:
    with pytest.raises(CannotRestoreHere):
        pod.verify(pod.back_up(commands={"backup": ["echo"], "restore": ["cat"]}))


@pytest.mark.parametrize("megabytes", draw([20, 80, 150], 1))
def test_small_disk_is_not_blamed_on_postgresql(
    site: Site, database: Callable[..., str], lab_directory: Path, megabytes: int
) -> None:
    """The disk is too small for an empty server, for the database, and for what its load writes."""
    if os.geteuid() != 0:
        pytest.skip("needs root")

    script = """create table t as select g, repeat('x', 1500) from generate_series(1, 20000) g;
        create table n as select 1 as n;
        create materialized view grown as select repeat('x', 1500) from n, generate_series(1, n);
        update n set n = 100000"""
    site.write({"shop": database(script)})
    site.run("backup")

    (small := lab_directory / f"small-{megabytes}").mkdir()
    mount = f'mount -t tmpfs -o size={megabytes}m none {small} && TMPDIR={small} exec "$@"'
    site.wrapper = ("unshare", "--mount", "sh", "-c", mount, "sh")
    assert (
        "a larger disk"
        in site.run("verify", "--deep", "--json", expect=16).json()["read_not_restored"]["database/shop"]
    )
