"""Applications are backed up while their users write. Each restored row has to find its file."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from drkit.sources.interfaces.source_discovery import InventoryReport
from drkit.vault.points.applications import Application as Namespace
from drkit.vault.points.applications import Protection, UsedDatabase
from drkit.vault.points.descriptor import SourceEntry
from tests.support.applications.application import PASSWORD, USER, Application, Endpoint
from tests.support.applications.as_process import create_database, new_server, run_process
from tests.support.applications.gitea import Gitea
from tests.support.applications.judge import Judge
from tests.support.applications.synapse import Synapse
from tests.support.lab.lab_commands import COLD_START_SECONDS
from tests.support.postgres import versions
from tests.support.volume_site import NAME, VolumeSite, volume_site
from tests.support.waiting import until

pytestmark = [pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]

_BACKUPS = 2
DATABASE = "chat"
SPARE = {"name": DATABASE, "dsn": {"env": "SPARE_URL"}}


class Backup(NamedTuple):
    point: str
    volume: SourceEntry
    acknowledged_before: set[str]


@pytest.mark.parametrize(
    "application",
    [Gitea(), pytest.param(Synapse(), marks=pytest.mark.release)],
    ids=lambda application: application.name,
)
def test_backup_under_load_comes_back_whole(application: Application, tmp_path_factory: pytest.TempPathFactory) -> None:
    judge = Judge(application)
    start = partial(run_process, application, application.install(), tmp_path_factory.mktemp("application"))
    backups = []

    with volume_site(tmp_path_factory.mktemp("node")) as site:
        with new_server(versions.DEFAULT) as old:
            create_database(application, old)
            configure(site, application, old.address(application.name))

            with start(volume=site.root, server=old) as endpoint:
                judge.populate(endpoint)
                users: list[Callable[[], None]] = [partial(judge.write, endpoint)]
                if isinstance(application, Gitea):
                    users.append(Developer(endpoint, tmp_path_factory.mktemp("clone")).push)

                with working(users):
                    for _ in range(_BACKUPS):
                        acknowledged = set(judge.acknowledged)
                        volume = site.back_up()
                        backups.append(Backup(site.descriptor.id, volume, acknowledged))
                        until(partial(has_written_since, judge, acknowledged))

        for backup in backups:
            with new_server(versions.DEFAULT) as new:
                restore(site, application, backup, new.address(application.name))

                for repository in site.root.rglob("*.git"):
                    git(repository, "fsck", "--no-dangling")

                with start(volume=site.root, server=new) as endpoint:
                    assert set(application.read(endpoint)) >= backup.acknowledged_before


def has_written_since(judge: Judge, acknowledged: set[str]) -> bool:
    return len(judge.acknowledged) > len(acknowledged)


def configure(site: VolumeSite, application: Application, url: str) -> None:
    if application.has_database:
        (site.directory / "dsn").write_text(url)
        (site.directory / "dsn").chmod(0o600)

        database = {"name": DATABASE, "dsn": {"file": "dsn"}}
        site.configure(databases=[database | {"vaults": ["cluster"]}], targets={"spare": {"databases": [SPARE]}})

        used = UsedDatabase(type="PostgreSQL", name=DATABASE, protection=Protection.DUMP, source=f"database/{DATABASE}")
        site.inventory = InventoryReport(applications=(Namespace(name=NAME.namespace, uses=(used,)),))


def restore(site: VolumeSite, application: Application, backup: Backup, url: str) -> None:
    site.lose_files()
    site.entry = backup.volume
    site.load()

    if application.has_database:
        command = [sys.executable, "-m", "drkit", "restore", "--to=spare", f"--point={backup.point}"]
        subprocess.run(command, cwd=site.directory, env={**os.environ, "SPARE_URL": url}, check=True)


@contextmanager
def working(users: list[Callable[[], None]]) -> Iterator[None]:
    """Let each user repeat its work during the block, and fail if it fails."""
    has_ended = threading.Event()

    def repeat(work: Callable[[], None]) -> None:
        while not has_ended.is_set():
            work()

    with ThreadPoolExecutor(len(users)) as pool:
        futures = [pool.submit(repeat, work) for work in users]
        try:
            yield
        finally:
            has_ended.set()

    for future in futures:
        future.result()


class Developer:
    """Pushes commits with new files to Gitea."""

    def __init__(self, endpoint: Endpoint, clone: Path) -> None:
        self._clone = clone
        self._url = endpoint.url.replace("//", f"//{USER}:{PASSWORD}@") + f"/{USER}/notes.git"
        git(clone, "init", "--initial-branch=main")

    def push(self) -> None:
        (self._clone / os.urandom(8).hex()).write_bytes(os.urandom(200_000))
        git(self._clone, "add", ".")
        git(self._clone, "-c", f"user.name={USER}", "-c", "user.email=ann@example.org", "commit", "--message=more")
        git(self._clone, "push", self._url, "main")


def git(directory: Path, *arguments: str) -> None:
    environment = {"PATH": os.environ["PATH"], "HOME": str(directory)}
    result = subprocess.run(["git", *arguments], cwd=directory, env=environment, capture_output=True, check=False)
    assert result.returncode == 0, f"git {arguments[0]} in {directory.name}: {result.stdout + result.stderr!r}"
