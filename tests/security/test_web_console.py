"""An attacker reaches the console's port, has the user open a page, or has taken over the web process."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import urllib3
from flask import Flask
from flask.testing import FlaskClient

from drkit.common.errors import UsageError
from drkit.common.progress import PlainReporter
from drkit.service.console.known_requests import KNOWN_REQUESTS
from drkit.service.console.mailbox import Mailbox
from drkit.service.console.pages.jobs import StartJobs
from drkit.service.console.pages.plan import PlanRestore
from drkit.service.console.pages.reports import ListRunbooks, ShowStatus
from drkit.service.console.request import ConsoleCall
from drkit.service.console.server import login
from drkit.service.console.server.console_app import create_app
from drkit.service.console.server.settings import ServerSettings
from drkit.service.schedule.console_supervisor import ConsoleDirectory
from drkit_lab.ports import free_port
from tests.support.console import running_console
from tests.support.site import PASSPHRASE, Site
from tests.support.waiting import until

pytestmark = pytest.mark.slow

ORIGIN = {"Origin": "http://localhost"}


@pytest.fixture
def mailbox(tmp_path: Path) -> Mailbox:
    created = Mailbox(ConsoleDirectory(tmp_path / "console"))
    created.create()
    return created


def application(mailbox: Mailbox) -> Flask:
    return create_app(ServerSettings(cluster="private", directory=mailbox.directory.path))


def logged_in(mailbox: Mailbox) -> FlaskClient:
    client = application(mailbox).test_client()
    assert client.get(f"/login?token={login.issue_token(mailbox.directory)}").headers["Refresh"] == "0; url=/"
    return client


def test_every_route_refuses_without_a_login(mailbox: Mailbox) -> None:
    app = application(mailbox)
    login.issue_token(mailbox.directory)
    paths = [re.sub("<.*>", "page.css", rule.rule) for rule in app.url_map.iter_rules()]
    assert {"/", "/jobs", "/page.css"} <= set(paths)
    client = app.test_client()
    client.set_cookie("drkit-session-80", "guessed")
    for path in (*paths, "/login", "/login?token=", "/login?token=../heartbeat", "/login/../jobs", "/unknown"):
        for method in ("GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS"):
            response = client.open(path, method=method, headers=ORIGIN | {"X-User": "root"}, data={"kind": "backup"})
            assert (response.status_code, "private" in response.text) == (401, False), (method, path)
            assert "default-src 'none'" in response.headers["Content-Security-Policy"]
    assert mailbox.directory.waiting() == []


def test_link_works_once_and_for_a_limited_time(mailbox: Mailbox, monkeypatch: pytest.MonkeyPatch) -> None:
    before_the_start = login.issue_token(mailbox.directory)
    app = application(mailbox)
    token, unused = (login.issue_token(mailbox.directory) for _ in range(2))
    user = app.test_client()
    assert {"HttpOnly", "SameSite=Strict"} <= set(user.get(f"/login?token={token}").headers["Set-Cookie"].split("; "))
    assert user.get("/").status_code == 200
    for refused in (token, before_the_start):
        assert app.test_client().get(f"/login?token={refused}").status_code == 401
    assert not any(token in str(path) for path in mailbox.directory.path.rglob("*"))
    later = time.time() + login.SESSION_SECONDS + 1
    user.set_cookie("drkit-session-80", user.get_cookie("drkit-session-80").value)  # type: ignore[union-attr]
    monkeypatch.setattr(time, "time", lambda: later)
    assert app.test_client().get(f"/login?token={unused}").status_code == 401
    assert user.get("/").status_code == 401


@pytest.mark.parametrize("host", ["evil.example", "localhost.evil.example", "127.0.0.1.evil.example", "a@localhost"])
def test_other_host_names_are_refused(mailbox: Mailbox, host: str) -> None:
    client = application(mailbox).test_client()
    response = client.get(f"/login?token={login.issue_token(mailbox.directory)}", headers={"Host": host})
    assert response.status_code == 403


def test_other_sites_and_links_cannot_start_a_job(mailbox: Mailbox) -> None:
    def started() -> list[Any]:
        return [request for request in mailbox.waiting(KNOWN_REQUESTS) if isinstance(request, StartJobs)]

    client = logged_in(mailbox)
    for headers in ({}, {"Origin": "null"}, {"Origin": "http://localhost:3000"}, {"Origin": "https://evil.example"}):
        assert client.post("/jobs", data={"kind": "backup"}, headers=headers).status_code == 403
    assert client.get("/jobs?kind=backup&click=1").status_code == 200
    for kind in ("prune", "drills", "harden", "rehearsal"):
        assert client.post("/jobs", data={"kind": kind}, headers=ORIGIN).status_code == 400
    assert started() == []
    assert client.post("/jobs", data={"kind": "backup"}, headers=ORIGIN).status_code == 303
    assert [request.kind for request in started()] == ["backup"]


def test_other_machines_are_refused_even_with_a_session(mailbox: Mailbox) -> None:
    response = logged_in(mailbox).get("/", environ_base={"REMOTE_ADDR": "10.42.0.7"})
    assert response.status_code == 403


def test_worker_takes_only_known_requests_from_regular_files(mailbox: Mailbox, tmp_path: Path) -> None:
    requests = mailbox.directory.requests
    (tmp_path / "elsewhere").write_text("{}")
    (requests / ShowStatus().file_name).symlink_to(tmp_path / "elsewhere")
    os.mkfifo(requests / ListRunbooks().file_name)
    (requests / "ShowStatus.directory.json").mkdir()
    (requests / "ShowStatus.other-name.json").write_text("{}")
    (requests / "Restore.1.json").write_text("{}")
    mailbox.leave(StartJobs.model_construct(kind="prune", click=""))  # type: ignore[arg-type]
    assert list(mailbox.waiting(KNOWN_REQUESTS)) == []
    assert (list(requests.iterdir()), (tmp_path / "elsewhere").exists()) == ([], True)


@pytest.mark.parametrize("name", ["--no-save", "wiki\nrm -rf ~", "wiki\x1b[2K", "wiki\u202e"])
def test_link_cannot_hide_anything_in_the_command(site: Site, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(site.path / "state"))
    site.write({"shop": "postgres"})
    with pytest.raises(UsageError, match="dash or has control characters"):
        PlanRestore(name=name).answer(ConsoleCall(site.config, PlainReporter()))


_ATTACKER = """
import json, os, socket, sys
from pathlib import Path
from drkit.service.schedule.console_supervisor import ConsoleDirectory
from drkit.service.console.server.confinement import confine
directory, key = ConsoleDirectory(Path(sys.argv[1])), Path(sys.argv[2])
confine(directory, has_own_container=False)
attempts = {
    "leave a request": lambda: (directory.requests / "x").write_text(""),
    "read an answer": lambda: (directory.answers / "heartbeat").read_text(),
    "read the key": key.read_text,
    "list its directory": lambda: os.listdir(key.parent),
    "link the key": lambda: os.link(key, directory.requests / "key"),
    "move the key": lambda: key.rename(directory.requests / "key"),
    "remove the key": key.unlink,
    "read the checkout": lambda: (Path(sys.modules["drkit"].__file__).parents[1] / "pyproject.toml").read_text(),
    "read the parent's environment": lambda: Path(f"/proc/{os.getppid()}/environ").read_bytes(),
    "forge an answer": lambda: (directory.answers / "x").write_text(""),
    "change drkit": lambda: open(sys.modules["drkit"].__file__, "a"),
    "connect": lambda: socket.socket(),
    "reach an SSH agent": lambda: socket.socket(socket.AF_UNIX),
    "send a signal": lambda: os.kill(os.getppid(), 0),
    "run a program": lambda: os.execv(sys.executable, ["python", "-c", "print('[]')"]),
}
done = []
for name, attempt in attempts.items():
    try:
        attempt()
        done.append(name)
    except OSError:
        pass
print(json.dumps(done))
"""


def test_confined_process_can_only_read_answers_and_leave_requests(mailbox: Mailbox, tmp_path: Path) -> None:
    (tmp_path / "key").write_text("secret")
    mailbox.record_heartbeat()
    argv = [sys.executable, "-c", _ATTACKER, str(mailbox.directory.path), str(tmp_path / "key")]
    assert json.loads(subprocess.check_output(argv)) == ["leave a request", "read an answer"]


def test_web_process_holds_and_can_read_no_key(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    site.environment["HCLOUD_TOKEN"] = "a token in the environment"
    site.run("backup")
    with running_console(site) as console:
        cookie = urllib3.request("GET", console.link, redirect=False).headers["Set-Cookie"].partition(";")[0]

        def read(path: str) -> str:
            return urllib3.request("GET", console.origin + path, headers={"Cookie": cookie}).data.decode()

        until(lambda: "database/shop" in read("/"), 90, 0.1)
        memory = read_memory(console.server_pid)
        assert b"database/shop" in memory
        for secret in (PASSPHRASE, site.postgres.password, site.environment["HCLOUD_TOKEN"]):
            assert secret.encode() not in memory

        # It shows a file among its answers, but not the same one beside the keys.
        answer = site.path / "cache/drkit/console/shop/answers" / ListRunbooks().file_name
        answer.write_text('{"titles": {"a": "a readable file"}}')
        assert "a readable file" in read("/runbooks")
        answer.rename(site.path / "file")
        answer.symlink_to(site.path / "file")
        (site.path / "file").touch()
        assert "a readable file" not in read("/runbooks")

        second = site.run("web", "--json").json()["url"]
        assert (second != console.link, urllib3.request("GET", second, redirect=False).status) == (True, 200)
        assert urllib3.request("GET", console.link).status == 401


def test_first_visitor_of_a_container_logs_in_with_an_earlier_link(mailbox: Mailbox) -> None:
    """There, the process loads its application only when a connection arrives."""
    port = free_port()
    before_the_start = login.issue_token(mailbox.directory)
    settings = {
        "cluster": "",
        "directory": str(mailbox.directory.path),
        "port": port,
        "has_own_container": True,
    }

    with subprocess.Popen([sys.executable, "-I", "-m", "drkit.service.console.server", json.dumps(settings)]) as server:
        try:
            until(lambda: f":{port:04X} 00000000:0000 0A" in Path("/proc/net/tcp").read_text())
            tokens = (login.issue_token(mailbox.directory), before_the_start)
            urls = (f"http://127.0.0.1:{port}/login?token={token}" for token in tokens)
            assert [urllib3.request("GET", url, redirect=False, timeout=60).status for url in urls] == [200, 401]
        finally:
            server.terminate()

    assert server.returncode == 0


def read_memory(pid: int) -> bytes:
    blocks = []
    with Path(f"/proc/{pid}/mem").open("rb", buffering=0) as memory:
        for start, end in re.findall(r"(?m)^(\w+)-(\w+) rw", Path(f"/proc/{pid}/maps").read_text()):
            with suppress(OSError):
                blocks.append(os.pread(memory.fileno(), int(end, 16) - int(start, 16), int(start, 16)))
    return b"".join(blocks)
