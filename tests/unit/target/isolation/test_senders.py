"""The sentry's search in ``/proc``, in states that a real machine has only for a moment."""

from pathlib import Path

import pytest

from drkit.target.isolation.sentry import senders
from drkit.target.isolation.sentry.packets import Endpoint
from drkit.target.isolation.sentry.senders import Sender, find_sender


def test_process_whose_parent_has_just_ended_may_still_resolve(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = {
        "net/udp": "1: 00000000:9C40 00000000:0000 07 00000000:00000000 00:00000000 00000000 0 0 4711\n",
        "20/cgroup": "0::/system.slice/cron.service\n",
        "20/comm": "getent\n",
        "20/environ": "",
        "20/status": "PPid:\t19\n",
    }
    links = {"self/ns/net": "net:[1]", "20/ns/net": "net:[1]", "20/fd/3": "socket:[4711]"}

    for name in (*files, *links):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    for name, target in links.items():
        (tmp_path / name).symlink_to(target)
    monkeypatch.setattr(senders, "_PROC", tmp_path)

    assert find_sender("udp", Endpoint("127.0.0.1", 40000)) == Sender(may_resolve=True)
