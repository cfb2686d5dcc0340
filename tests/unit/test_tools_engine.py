"""Without root, ``tools/engine`` changes nothing and explains the problem."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support import ROOT

ENGINE = ROOT / "tools/engine"
NOBODY = 65534


def run(directory: Path, socket_name: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run ``tools/engine`` unprivileged. A copy is used because the checkout may not be world-readable."""
    copy = directory / "tools/engine"
    copy.parent.mkdir(mode=0o755)
    shutil.copyfile(ENGINE, copy)
    copy.chmod(0o755)
    drop = [str(shutil.which("setpriv")), f"--reuid={NOBODY}", "--clear-groups"] if os.geteuid() == 0 else []
    return subprocess.run(
        [*drop, str(copy)],
        env={**os.environ, "DOCKER_HOST": f"unix://{directory / socket_name}", **variables},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


@pytest.fixture
def directory() -> Iterator[Path]:
    """Yield a world-readable directory."""
    with tempfile.TemporaryDirectory(prefix="drkit-engine-") as path:
        Path(path).chmod(0o755)
        yield Path(path)


@contextmanager
def listening(path: Path, answer: bytes) -> Iterator[None]:
    """Answer one request on a Unix socket."""
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(path))
        server.listen()

        def once() -> None:
            connection, _ = server.accept()
            with connection:
                connection.recv(100)
                connection.sendall(answer)

        threading.Thread(target=once, daemon=True).start()
        yield


def test_running_engine_needs_no_action(directory: Path) -> None:
    path = directory / "engine.sock"
    with listening(path, b"HTTP/1.0 200 OK\r\n\r\nOK"):
        path.chmod(0o666)
        result = run(directory, path.name)
    assert (result.returncode, result.stdout, result.stderr) == (0, "", "")


def test_inaccessible_socket_suggests_joining_the_docker_group(directory: Path) -> None:
    path = directory / "engine.sock"
    with listening(path, b""):
        path.chmod(0)
        result = run(directory, path.name)
    assert result.returncode == 1
    assert f"has no access to {path}" in result.stderr
    assert "usermod -aG docker" in result.stderr


def test_missing_engine_suggests_starting_or_installing_it(directory: Path) -> None:
    result = run(directory, "none.sock")
    assert result.returncode == 1
    assert "sudo tools/engine" in result.stderr or "install it" in result.stderr


def test_missing_python_is_not_mistaken_for_a_stopped_engine(directory: Path) -> None:
    for program in ("bash", "dirname"):
        (directory / program).symlink_to(str(shutil.which(program)))
    result = run(directory, "none.sock", PATH=str(directory))
    assert (result.returncode, "apt install python3" in result.stderr) == (1, True)
