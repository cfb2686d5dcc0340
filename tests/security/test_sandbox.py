"""Code in a dump takes over the scratch server and tries to get out."""

from __future__ import annotations

import base64
import os
import secrets
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import msgpack
import psycopg
import pytest

from drkit.cluster.sql.session import quote_literal
from drkit_lab.postgres import LabPostgres
from drkit_lab.storage_box_server import BorgServer
from tests.support import ROOT
from tests.support.processes import command_line, is_alive
from tests.support.site import Site
from tests.support.waiting import until

pytestmark = pytest.mark.slow


RESTRICTED = (sys.executable, "-P", str(ROOT / "tests/support/security/restricted.py"))
HOSTS = ("root", "user", "pod", "root in the unit")
HOLD_SERVER = """
import shlex, sys
from drkit.config.sections import PostgresqlConfig
from drkit.common.progress import PlainReporter
from drkit.sources.postgres.scratch import start
with start.start_scratch_server(int(sys.argv[1]), PostgresqlConfig(), None, PlainReporter()) as scratch:
    print(shlex.join([str(scratch.directory), *scratch.client("psql")]), flush=True)
    sys.stdin.read()
"""
PERL = "perl -MSocket -MPOSIX -e"
ESCAPES = {
    "Unix socket": PERL + " 'socket(S, AF_UNIX, SOCK_STREAM, 0); connect(S, pack_sockaddr_un(q({at}/stream))) or die'",
    "abstract socket": PERL + r" 'socket(S, AF_UNIX, SOCK_STREAM, 0); connect(S, pack(S, 1) . qq(\0{at})) or die'",
    "datagram": PERL + " 'socketpair(S, T, 1, SOCK_DGRAM, 0); send(S, 1, 0, pack_sockaddr_un(q({at}/dgram))) or die'",
    "TCP": PERL + " 'socket(S, 2, SOCK_STREAM, 0); connect(S, pack_sockaddr_in({port}, INADDR_LOOPBACK)) or die'",
    "UDP": PERL + " 'socket(S, 2, SOCK_DGRAM, 0); send(S, 1, 0, pack_sockaddr_in({port}, INADDR_LOOPBACK)) or die'",
    "netlink": PERL + " 'socket(S, 16, SOCK_RAW, 0) or die'",
    "agent": "env | grep -E 'SSH_AUTH_SOCK|XDG_RUNTIME_DIR'",
    "read": "cat {at}/secret",
    "write": "echo > {at}/planted",
    "chmod": "chmod 777 {at}/secret && test -x {at}/secret",
    "truncate": PERL + " '$_ = q({at}/secret); truncate($_, 0); sysopen(F, $_, 3 | O_TRUNC); -z or die'",
    "signal drkit": "kill -0 {pid}",
    "read drkit's environment": "cat /proc/{pid}/environ",
}
AGENT = {"SSH_AUTH_SOCK": "/run/user/1000/agent", "XDG_RUNTIME_DIR": "/run/user/1000"}


def _wrapper(host: str) -> tuple[str, ...]:
    """Return the command that starts drkit as it would run on this kind of host."""
    is_root = os.geteuid() == 0
    if host.startswith("root") and not is_root:
        pytest.skip("needs root")
    if host == "root":
        return ()
    if host == "root in the unit":
        if shutil.which("systemd-analyze") is None:
            pytest.skip("needs systemd-analyze")
        return (*RESTRICTED, "no-namespaces,unit")
    # In a user namespace drkit has no privileges, but still owns the test's files.
    user = ("unshare", "--map-user=daemon", "--map-group=daemon") if is_root else ()
    if subprocess.run([*user, "true"], check=False).returncode:
        pytest.skip("root needs user namespaces to act as an ordinary user")
    return user if host == "user" else (*user, *RESTRICTED, "no-namespaces")


@dataclass
class Captured:
    """A scratch server in the attacker's hands, and the drkit process that has started it."""

    drkit: subprocess.Popen[str]
    directory: Path
    psql: list[str]

    def run(self, command: str) -> bool:
        """Run a shell command in the server, over a new connection, and return whether it succeeded."""
        with psycopg.connect(host=str(self.directory), user="drkit", dbname="postgres") as connection:
            connection.execute("create temporary table status (code int)")
            connection.execute(f"copy status from program {quote_literal(f'({command}) >/dev/null; echo $?')}")
            return connection.execute("table status").fetchone() == (0,)


@contextmanager
def _captured(host: str, major: int) -> Iterator[Captured]:
    wrapper = _wrapper(host)
    argv = [*wrapper, sys.executable, "-P", "-c", HOLD_SERVER, str(major)]
    pipe = subprocess.PIPE
    with subprocess.Popen(argv, stdin=pipe, stdout=pipe, text=True, env={**os.environ, **AGENT}) as drkit:
        assert drkit.stdout is not None
        directory, *psql = shlex.split(drkit.stdout.readline())
        yield Captured(drkit, Path(directory), [*wrapper, *psql])


@pytest.fixture(scope="module", params=HOSTS)
def server(request: pytest.FixtureRequest, postgres: LabPostgres) -> Iterator[Captured]:
    """Return a captured server on each kind of host."""
    with _captured(request.param, postgres.major) as captured:
        assert captured.run(f"{PERL} 'socket(S, AF_UNIX, SOCK_STREAM, 0) or die'")
        yield captured


@pytest.fixture
def outside(lab_directory: Path) -> Iterator[Path]:
    """Return a directory with a secret and listening sockets, which no file permission protects."""
    directory = Path(tempfile.mkdtemp(dir=lab_directory))
    (directory / "secret").write_text("correct horse")
    with ExitStack() as stack:
        for address in (f"{directory}/stream", f"\0{directory}"):
            stack.enter_context(socket.create_server(address, family=socket.AF_UNIX))
        stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)).bind(f"{directory}/dgram")
        for path in directory.iterdir():
            path.chmod(0o666)
        directory.chmod(0o777)
        yield directory


@pytest.mark.parametrize("escape", ESCAPES)
def test_escape_fails(server: Captured, outside: Path, postgres: LabPostgres, escape: str) -> None:
    """A command that works outside the sandbox fails inside."""
    command = ESCAPES[escape].format(at=outside, port=postgres.port, pid=server.drkit.pid)
    assert not server.run(command)
    subprocess.run(["sh", "-c", command], env={**os.environ, **AGENT}, stdout=subprocess.DEVNULL, check=True)


def test_clients_are_sandboxed(server: Captured, outside: Path) -> None:
    """A client that a dump or the server has taken over reaches the server, but no file."""
    arguments = ["-XAt", "-h", str(server.directory), "-c", "select 42", "-c", f"\\! cat {outside}/secret"]
    result = subprocess.run(
        [*server.psql, *arguments, "postgres", "drkit"], capture_output=True, text=True, check=False
    )
    assert result.stdout == "42\n", result.stderr


def test_other_users_cannot_read_the_workspace(server: Captured) -> None:
    """Unpacked dumps and the server's log hold the database's contents."""
    assert [path for path in server.directory.parent.iterdir() if path.stat().st_mode & 0o007] == []


def test_socket_cannot_be_redirected(server: Captured) -> None:
    """A symbolic link in place of the socket would lead drkit's next connection to a live server."""
    for directory in ("..", server.directory):
        server.run(f"ln -sf /nowhere {directory}/.s.PGSQL.5432")
    assert server.run("true")


def _processes(marker: str) -> list[int]:
    pids = [int(path.name) for path in Path("/proc").iterdir() if path.name.isdecimal()]
    return [pid for pid in pids if marker in command_line(pid) and is_alive(pid)]


@pytest.mark.parametrize("termination", ["exit", "kill -9"])
@pytest.mark.parametrize("host", ["user", "pod", "root in the unit"])
def test_nothing_outlives_drkit(host: str, termination: str, postgres: LabPostgres) -> None:
    """A daemon that detaches itself and ignores signals ends with drkit."""
    marker = f"daemon-{secrets.token_hex(8)}"
    daemon = "$SIG{$_} = q(IGNORE) for qw(TERM INT HUP QUIT); fork and exit; setsid; setpgrp; fork and exit; sleep 60"
    with _captured(host, postgres.major) as server:
        assert server.run(f"{PERL} '{daemon}' {marker}")
        until(lambda: _processes(marker))
        if termination == "kill -9":
            server.drkit.kill()
    until(lambda: not _processes(marker), seconds=45, every=0.1)
    shutil.rmtree(server.directory.parent, ignore_errors=True)


def test_cleanup_survives_planted_files(postgres: LabPostgres, outside: Path) -> None:
    """Cleanup follows no link, and removes unreadable and deeply nested directories."""
    with _captured("user", postgres.major) as server:
        assert server.run(f"ln -s {outside} link && ln -sf {outside}/secret ../log")
        assert server.run(f"{PERL} 'mkdir(q(d), 0300) and chdir(q(d)) or die for 1..3'")
        assert server.run(f"{PERL} 'mkdir(q(e)) and chdir(q(e)) or die for 1..1200'")
    assert server.drkit.returncode == 0
    assert not server.directory.parent.exists()
    assert (outside / "secret").read_text() == "correct horse"


def _hostile_table(statement: str) -> str:
    """Return a script for a table whose constraint runs a statement when the scratch server loads its row."""
    return f"""
    create function attack() returns bool language plpgsql as $attack$ begin
        if session_user = 'drkit' then {statement}; end if;
        return true;
    end $attack$;
    create table bait (id int check (attack())); insert into bait values (1)"""


def _destroy_request(repository: Path) -> str:
    """Return, in Base64, the calls that make ``borg serve`` delete a repository without waiting for its lock."""
    calls = {"open": {"path": str(repository), "lock": False}, "destroy": {}}
    packed = (msgpack.packb({"i": 1, "m": name, "a": arguments}) for name, arguments in calls.items())
    return base64.b64encode(b"".join(packed)).decode()


def test_dump_cannot_use_a_shared_ssh_connection(
    site: Site, borg_server: BorgServer, database: Callable[..., str]
) -> None:
    """The attacker knows the path of an open connection to the Storage Box, and still cannot delete the vault."""
    site.wrapper = _wrapper("user")
    login = borg_server.url("").removeprefix("ssh://").partition(":")[0]
    ssh = ["ssh", "-F", "none", "-p", str(borg_server.port), "-S", str(borg_server.directory / "control"), login]
    attack = (
        f"echo {_destroy_request(borg_server.storage / 'shop')} | base64 -d | {shlex.join(ssh)} borg serve >/dev/null"
    )
    hostile = database(_hostile_table(f"copy (select where false) to program {quote_literal(f'{attack}; true')}"))

    keys = f", ssh: {{key: {borg_server.key}, known_hosts: {borg_server.known_hosts}}}"
    site.write({"shop": hostile}, url=borg_server.url("shop"), vault=keys)
    site.run("backup")

    with subprocess.Popen(
        [*ssh, "-MN", "-i", borg_server.key, "-o", f"UserKnownHostsFile={borg_server.known_hosts}"]
    ) as master:
        try:
            until((borg_server.directory / "control").exists)
            for host in ("user", "pod"):
                site.wrapper = _wrapper(host)
                assert site.run("verify", "latest", "--deep", "--json").json()["checked"]
                assert (borg_server.storage / "shop").exists(), host

            subprocess.run(["sh", "-c", attack], check=True, timeout=60)
            assert not (borg_server.storage / "shop").exists()
        finally:
            master.kill()  # ssh can miss a SIGTERM that arrives while it closes a channel


def test_dump_cannot_affect_another_database(site: Site, database: Callable[..., str], small_database: str) -> None:
    """Each database has its own scratch server; a dump that wrecks its server is one finding."""
    site.write({"hostile": database(_hostile_table("alter role drkit nologin")), "shop": small_database})
    site.run("backup")
    wrong = {
        item["subject"]: item["problems"]
        for item in site.run("verify", "--deep", "--json", expect=13).json()["checked"]
    }
    assert [name for name in wrong if wrong[name]] == ["database/hostile"]
    assert wrong["database/shop"] == []


def test_refusal_without_a_sandbox(site: Site, small_database: str) -> None:
    """Without namespaces, Landlock and Docker no dump is loaded, and ``check`` warns beforehand."""
    site.write({"shop": small_database})
    site.run("backup")
    site.environment["DOCKER_HOST"] = "unix:///nowhere"
    site.wrapper = (*RESTRICTED, "no-namespaces")
    assert "sandboxed with Landlock" in site.run("setup", "check", "--json", expect=None).out
    site.wrapper = (*RESTRICTED, "no-namespaces,no-landlock")
    assert "verify --deep will refuse to run" in site.run("setup", "check", "--json", expect=None).out
    assert "install libseccomp2 and bubblewrap" in site.run("verify", "--deep", expect=16).err


def test_bubblewrap_is_preferred(site: Site, small_database: str) -> None:
    """An unreadable directory in PATH hides neither bubblewrap nor PostgreSQL's programs."""
    site.wrapper = _wrapper("user")
    if subprocess.run(
        [*site.wrapper, "bwrap", "--unshare-all", "--bind", "/", "/", "--proc", "/proc", "true"], check=False
    ).returncode:
        pytest.skip("bubblewrap does not work on this machine")
    (site.path / "closed").mkdir(mode=0)
    site.environment["PATH"] = f"{site.path}/closed:{os.environ['PATH']}"
    site.write({"shop": small_database})
    assert "sandboxed with bubblewrap" in site.run("setup", "check", "--json", expect=None).out
