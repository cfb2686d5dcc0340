"""Real PostgreSQL, MariaDB, MySQL, MongoDB and Redis servers for a ``CommandPod``."""

from __future__ import annotations

import base64
import getpass
import hashlib
import hmac
import os
import re
import signal
import socket
import struct
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from drkit_lab.packages import debian_mirror, ensure_conda_environment, ensure_debian_files
from drkit_lab.ports import free_port
from tests.support.kube.command_pod import CommandPod
from tests.support.waiting import until

PASSWORD = """p'a"s $w#rd"""
MARIADB = (
    *("mariadb-server-core", "mariadb-server", "mariadb-client-core", "mariadb-client"),
    *("liburing2", "libpmem1", "libndctl6", "libdaxctl1", "libnuma1", "libkmod2", "libncurses6", "libedit2", "libaio1"),
)


@contextmanager
def server(pod: CommandPod, ready: str, *argv: str) -> Iterator[Path]:
    """Run a server until the block ends, then kill it. Yield its log."""
    log = pod.scratch / "server.log"
    with log.open("wb") as output, subprocess.Popen(argv, env=pod.env, stdout=output, stderr=output) as child:
        try:
            until(lambda: ready in log.read_text() or child.poll() is not None, 300, 0.1)
            assert child.poll() is None, log.read_text()
            yield log
        finally:
            child.kill()


def use_programs(pod: CommandPod, prefix: Path) -> None:
    pod.env["PATH"] = f"{prefix}/bin:{prefix}/sbin:/usr/bin:/bin"


@contextmanager
def sql_server(pod: CommandPod, preset: str, data: Path, *settings: str) -> Iterator[None]:
    options = ["--no-defaults", f"--datadir={data}", f"--user={getpass.getuser()}", *settings]
    if preset == "mysql":
        use_programs(pod, ensure_conda_environment("mysql-8.4", ["mysql-server 8.4.*", "mysql-client 8.4.*"]))
        pod.run("mysqld", *options, "--initialize-insecure")
        options += ["--mysqlx=OFF", "--gtid-mode=ON", "--enforce-gtid-consistency"]
    else:
        if debian_mirror() is None:
            pytest.skip("MariaDB comes from Debian")
        root = ensure_debian_files("mariadb-10.11", MARIADB, "bookworm")
        use_programs(pod, root / "usr")
        for library in root.glob("lib/*-linux-gnu/*.so.*"):  # a sandbox sees only the installation under usr
            with suppress(FileExistsError):
                (root / "usr" / library.relative_to(root)).hardlink_to(library.resolve())

        pod.env["LD_LIBRARY_PATH"] = ":".join(map(str, root.glob("usr/lib/*-linux-gnu")))
        options.append(f"--basedir={root}/usr")
        pod.run("mariadb-install-db", *options, "--auth-root-authentication-method=normal", "--skip-test-db")

    port = str(free_port())
    pod.env["MYSQL_PORT_NUMBER"] = port
    pod.env["MYSQL_UNIX_PORT"] = str(pod.scratch / "s")

    with server(pod, "ready for connections", f"{preset}d", *options, "--bind-address=127.0.0.1", f"--port={port}"):
        quoted = PASSWORD.replace("'", "''")
        pod.run(preset, "-uroot", stdin=f"ALTER USER root@localhost IDENTIFIED BY '{quoted}'")
        yield


def bson(document: dict[str, object]) -> bytes:
    """Encode strings, bytes, integers, lists and documents: the packages have no MongoDB shell."""
    body = b""
    for key, value in document.items():
        if isinstance(value, str):
            body += b"\2%b\0%b%b\0" % (key.encode(), struct.pack("<i", len(value) + 1), value.encode())
        elif isinstance(value, bytes):
            body += b"\5%b\0%b\0%b" % (key.encode(), struct.pack("<i", len(value)), value)
        elif isinstance(value, int):
            body += b"\x10%b\0%b" % (key.encode(), struct.pack("<i", value))
        elif isinstance(value, list):
            body += b"\4%b\0%b" % (key.encode(), bson({str(index): item for index, item in enumerate(value)}))
        else:
            assert isinstance(value, dict)
            body += b"\3%b\0%b" % (key.encode(), bson(value))
    return struct.pack("<i", len(body) + 5) + body + b"\0"


def mongo_command(port: int, *, database: str = "admin", password: str = "", **command: object) -> bool:
    """Return whether a command succeeds. With a password, it runs as the user ``admin``."""
    with socket.create_connection(("127.0.0.1", port)) as connection, connection.makefile("rb") as reply:

        def send(database: str = "admin", **command: object) -> bytes:
            document = bson({**command, "$db": database})
            connection.sendall(struct.pack("<5ib", len(document) + 21, 1, 0, 2013, 0, 0) + document)  # OP_MSG
            return reply.read(int.from_bytes(reply.read(4), "little") - 4)

        if password:
            _log_in_to_mongo(send, password)
        return b"\1ok\0" + struct.pack("<d", 1) in send(database, **command)


def _log_in_to_mongo(send: Callable[..., bytes], password: str) -> None:
    """Run the client's side of SCRAM (RFC 5802)."""
    greeting = b"n=admin,r=testnonce"
    answer = send(saslStart=1, mechanism="SCRAM-SHA-256", payload=b"n,," + greeting)
    challenge = re.search(rb"r=(?P<nonce>testnonce[^,]+),s=(?P<salt>[^,]+),i=(?P<rounds>\d+)", answer)
    assert challenge, answer

    salt = base64.b64decode(challenge["salt"])
    salted = hashlib.pbkdf2_hmac("sha256", password.encode(), salt, int(challenge["rounds"]))
    key = hmac.digest(salted, b"Client Key", "sha256")

    response = b"c=biws,r=" + challenge["nonce"]
    signature = hmac.digest(hashlib.sha256(key).digest(), b",".join((greeting, challenge[0], response)), "sha256")
    proof = bytes(left ^ right for left, right in zip(key, signature, strict=True))

    send(saslContinue=1, conversationId=1, payload=response + b",p=" + base64.b64encode(proof))
    send(saslContinue=1, conversationId=1, payload=b"")


@contextmanager
def mongo_server(pod: CommandPod, data: Path, *, replica_set: bool) -> Iterator[list[str]]:
    use_programs(pod, ensure_conda_environment("mongodb-8.0", ["mongodb 8.0.*", "mongo-tools 100.13.*"]))
    port = free_port()
    pod.env |= {
        "MONGO_INITDB_ROOT_USERNAME": "admin",
        "MONGO_INITDB_ROOT_PASSWORD": PASSWORD,
        "MONGODB_PORT_NUMBER": str(port),
    }

    data.mkdir()
    (data / "key").touch(0o600)
    (data / "key").write_text("sharedkey")

    options = ["--replSet=rs", f"--keyFile={data}/key"] if replica_set else ["--auth"]
    with server(
        pod, "Waiting for connections", "mongod", f"--dbpath={data}", f"--port={port}", "--nounixsocket", *options
    ):
        assert not replica_set or mongo_command(port, replSetInitiate={})
        until(lambda: mongo_command(port, createUser="admin", pwd=PASSWORD, roles=["root"]), every=0.2)
        yield [
            f"--host=127.0.0.1:{port}",
            "-uadmin",
            f"--password={PASSWORD}",
            "--authenticationDatabase=admin",
            "-dshop",
            "-corders",
        ]


def run_sql(pod: CommandPod, preset: str, script: str) -> str:
    return pod.run(
        preset, "-uroot", f"-p{PASSWORD}", "--default-character-set=utf8mb4", "-N", "--comments", stdin=script
    )


@contextmanager
def redis_server(pod: CommandPod, *options: str) -> Iterator[tuple[str, ...]]:
    """Yield the command of its client."""
    use_programs(pod, ensure_conda_environment("redis-7.4", ["redis-server 7.4.*"]))
    port = str(free_port())
    pod.env["REDIS_PORT_NUMBER"] = port
    defaults = ["--bind", "127.0.0.1", "--port", port, "--dir", pod.env["HOME"], "--repl-diskless-sync-delay", "0"]
    with server(pod, "Ready to", "redis-server", *defaults, *options):
        yield "redis-cli", "-p", port


def server_user() -> str:
    """Return the user who runs ``postgres_server``."""
    return "nobody" if os.geteuid() == 0 else getpass.getuser()


@contextmanager
def postgres_server(
    pod: CommandPod,
    bin_dir: Path,
    *options: str,
    superuser: str = "app",
    local: str = "trust",
    is_standby: bool = False,
) -> Iterator[Path]:
    """Run initdb and a server as the official image does, or with ``local="md5"`` as Bitnami's. Yield its directory."""
    use_programs(pod, bin_dir.parent)
    with TemporaryDirectory() as name:
        directory = Path(name)
        user = server_user() if os.geteuid() == 0 else None
        directory.chmod(0o777)
        (directory / "password").write_text(f"{PASSWORD}\n")
        (directory / "password").chmod(0o644)

        pod.env["PGDATA"] = f"{name}/data"
        initdb = ["initdb", "-N", "-U", superuser, "--pwfile=password", "--locale=C.UTF-8", f"--auth-local={local}"]
        subprocess.run([*initdb, "--auth-host=md5"], env=pod.env, user=user, cwd=name, check=True)
        if is_standby:
            subprocess.run(["touch", "data/standby.signal"], user=user, cwd=name, check=True)

        argv = ["postgres", "-F", "-h", "127.0.0.1", "-k", name, "-p", str(free_port()), *options]
        with subprocess.Popen(argv, env=pod.env, user=user, cwd=name) as child:
            try:
                until(
                    lambda: any("ready" in file.read_text() for file in directory.glob("data/postmaster.pid")),
                    every=0.1,
                )
                yield directory
            finally:
                child.send_signal(signal.SIGQUIT)


def run_psql(
    pod: CommandPod, script: str, database: str = "postgres", user: str = "app", password: str = PASSWORD
) -> str:
    _pid, _data, _started, port, *_ = Path(pod.env["PGDATA"], "postmaster.pid").read_text().splitlines()
    login = (f"PGPASSWORD={password}", f"PGDATABASE={database}", f"PGUSER={user}", f"PGPORT={port}", "PGHOST=127.0.0.1")
    return pod.run("env", *login, "psql", "-XAtq", "-vON_ERROR_STOP=1", stdin=script)
