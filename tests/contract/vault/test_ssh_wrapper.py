"""The program through which Borg runs ssh, with other programs in the place of ssh."""

from __future__ import annotations

import fcntl
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from drkit.config.sections import VaultSsh
from drkit.vault import ssh_wrapper
from drkit.vault.ssh_multiplexer import Multiplexer
from tests.support.waiting import until

WRAPPER = [sys.executable, "-I", "-S", ssh_wrapper.__file__]


def test_ssh_starts_only_once_the_shared_connection_is_ready(tmp_path: Path) -> None:
    lock = tmp_path / "connecting"
    started = tmp_path / "started"
    with lock.open("wb") as connecting:
        fcntl.flock(connecting, fcntl.LOCK_EX)
        wrapper = subprocess.Popen([*WRAPPER, str(lock), "", "touch", str(started)])
        until(lambda: f"-> FLOCK  ADVISORY  READ {wrapper.pid} " in Path("/proc/locks").read_text())
        assert not started.exists()
    assert wrapper.wait() == 0
    assert started.exists()


def test_ssh_gets_a_wide_pipe_even_after_the_connection_was_closed(tmp_path: Path) -> None:
    report_size = [sys.executable, "-c", "import fcntl; print(fcntl.fcntl(1, fcntl.F_GETPIPE_SZ))"]
    assert int(subprocess.check_output([*WRAPPER, str(tmp_path / "removed"), "", *report_size])) == ssh_wrapper.BLOCK


def test_no_connection_is_shared_if_its_socket_path_would_be_too_long(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / ("long" * 30)))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    multiplexer = Multiplexer("ssh://user@127.0.0.1:1/./vault", VaultSsh())
    try:
        with multiplexer.session() as ssh:
            argv = [*shlex.split(ssh.command), "-p", "1", "127.0.0.1"]
            result = subprocess.run(argv, capture_output=True, text=True, check=False)
    finally:
        multiplexer.close()
    assert "Connection refused" in result.stderr
