"""The commands before and after a volume's backup. The pod's programs run on this machine."""

from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, cast

import pytest

from drkit.common.errors import SourceFailed
from drkit.common.values import Ref
from drkit.config.volume_section import VolumeHooks
from drkit.sources.volumes.claim_access import ClaimAccess
from drkit.sources.volumes.hooks import quiet_moment
from tests.support.kube.command_pod import CommandPod, command_pod
from tests.support.waiting import until


@pytest.fixture
def pod(tmp_path: Path) -> Iterator[CommandPod]:
    with command_pod(tmp_path) as created:
        created.pod["spec"]["nodeName"] = "k3s-w1"
        yield created


def hooks(pod: CommandPod, before: str = "", after: str = "", **settings: Any) -> AbstractContextManager[object]:
    settings |= {"before": f"echo before >>~/log; {before}", "after": f"echo after >>~/log; {after}"}
    api = cast("Any", pod)
    return quiet_moment(api, [ClaimAccess(api, Ref("shop", "data"), lambda _: None)], VolumeHooks(**settings))


def log(pod: CommandPod) -> list[str]:
    return Path(pod.env["HOME"], "log").read_text().split()


def test_after_runs_when_the_backup_ends_or_fails(pod: CommandPod) -> None:
    with hooks(pod):
        assert log(pod) == ["before"]
    with pytest.raises(ZeroDivisionError), hooks(pod):
        raise ZeroDivisionError
    assert log(pod) == ["before", "after"] * 2


@pytest.mark.parametrize(
    ("before", "error"), [("exit 3", "ended with status 3"), ("sleep 600", "did not end within 2 s")]
)
def test_after_runs_when_before_fails(pod: CommandPod, before: str, error: str) -> None:
    with pytest.raises(SourceFailed, match=f"`before` in pod shop/db-5f7-x {error}"), hooks(pod, before, timeout=2):
        pytest.fail("the volume must not be read")
    assert log(pod) == ["before", "after"]


def test_after_runs_when_drkit_disappears(pod: CommandPod) -> None:
    with hooks(pod):
        pod.latest.abort()
        until(lambda: log(pod) == ["before", "after"])


def test_failure_of_after_is_an_error(pod: CommandPod) -> None:
    with pytest.raises(SourceFailed, match=r"`after` .* status 124") as raised, hooks(pod, "", "sleep 600", timeout=2):
        pass
    assert "may still be paused" in raised.value.hint


def test_hooks_need_their_container_but_no_pod(pod: CommandPod) -> None:
    with pytest.raises(SourceFailed, match="has the container typo"), hooks(pod, container="typo"):
        pass
    pod.pod["status"]["phase"] = "Succeeded"
    with hooks(pod):
        assert not pod.commands
