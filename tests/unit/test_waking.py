"""The first server of a restored cluster, between its initial and its final start."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, NoReturn, cast

import pytest

from drkit.errors import KubeUnreachable
from drkit.restore.engine.action import Call
from drkit.restore.engine.plan import Step
from drkit.restore.etcd import datastores
from drkit.restore.rebuild_plan import SCRUB
from drkit.restore.waking import Waking


def test_a_server_whose_machine_was_started_anew_is_woken_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """k3s does not start at boot until the cluster is fully restored."""
    started: list[str] = []
    monkeypatch.setattr(datastores, "wake", lambda node, _: started.append(node))

    def unreachable(_: Call) -> NoReturn:
        raise KubeUnreachable("nobody answers")

    machines = SimpleNamespace(first="k3s-1", node=lambda name, _: name)
    setups = SimpleNamespace(for_node=lambda *_: SimpleNamespace(settings=None))
    new = SimpleNamespace(api=unreachable)
    startup = Waking(cast("Any", None), cast("Any", machines), cast("Any", setups), cast("Any", new))
    step = Step("remove-stale-objects", SCRUB, "", (), {"clusters": []})
    for begun_before in (False, True):
        call = Call(step, cast("Any", None), begun_before=begun_before, results={}, task=cast("Any", None))
        with pytest.raises(KubeUnreachable):
            startup.actions()[SCRUB].run(call)
    assert started == ["k3s-1"]
