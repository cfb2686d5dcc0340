"""The option ``stop``: an application's pods stand still while its rows and the last changes of its files are read.

Their nodes freeze the pods' control groups, as ``docker pause`` does. The files are then as a crash would leave them.
No Kubernetes object changes, so there is nothing that an autoscaler, an operator, Flux or Argo CD could revert, and the
backup needs no permission to change workloads. A network volume stays mounted, and nothing has to start again.

The process that freezes the pods also thaws them, when its input ends or its time is up. It runs in a session of its
own, so it does that however drkit, the connection or the shell that started it ends.
"""

from __future__ import annotations

import logging
import os
import re
import select
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.nodes.base import Node
from drkit.common.errors import SourceFailed
from drkit.common.waiting import poll

_log = logging.getLogger(__name__)

MAX_STOP_SECONDS = 300
_FREEZE_SECONDS = 30.0
_STOPPED = b"stopped\n"
_UID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")

# Arguments: SECONDS POD-UID… The kubelet names a pod's group `podUID`, or with systemd `kubepods-…-podU_I_D.slice`.
# Version 1 of control groups has `freezer.state`, and version 2 `cgroup.freeze` (Documentation/admin-guide in Linux).
_FREEZE_SCRIPT = r"""
seconds=$1
shift
root=/sys/fs/cgroup file=cgroup.freeze frozen=1 thawed=0 report=cgroup.events reached='frozen 1'
if [ -d $root/freezer ]; then
    root=$root/freezer file=freezer.state frozen=FROZEN thawed=THAWED report=freezer.state reached=FROZEN
fi

groups=
for uid; do
    found=$(find $root/ -type d \( -name "pod$uid" -o -name "*-pod$(echo "$uid" | tr - _).slice" \) -prune 2>/dev/null)
    [ -n "$found" ] || exit 1
    groups="$groups $found"
done

thaw() { for group in $groups; do echo $thawed >"$group/$file"; done; }
trap thaw EXIT
trap exit HUP INT PIPE TERM

for group in $groups; do echo $frozen >"$group/$file" || exit 1; done
for group in $groups; do
    timeout 20 sh -c 'until grep -qx "$1" "$2"; do sleep 0.1; done' sh "$reached" "$group/$report" || exit 1
done

echo stopped
timeout "$seconds" cat >/dev/null
"""
_IN_OWN_SESSION = 'cat | { setsid sh -c "$0" sh "$@" || echo failed; }'


@contextmanager
def stopped_pods(pods: Iterable[Object], connect: Callable[[str], Node | None]) -> Iterator[None]:
    """Freeze those of the pods that run during the block, but for at most ``MAX_STOP_SECONDS``.

    Raises:
        SourceFailed: a node cannot freeze them. The others have thawed theirs.
    """
    uids_by_node = defaultdict(set)
    for pod in pods:
        uid = fields.text(pod, "metadata", "uid")
        if fields.text(pod, "status", "phase") == "Running" and _UID.fullmatch(uid):
            _log.info("stopping pod %s: its application has the option stop", fields.qualified_name(pod))
            uids_by_node[pod["spec"]["nodeName"]].add(uid)

    with ExitStack() as stack:
        for name, uids in uids_by_node.items():
            node = connect(name)
            if node is None:
                raise SourceFailed(f"cannot stop the pods on {name}: no SSH access configured for that node")
            stack.enter_context(_frozen(node, sorted(uids)))

        yield


def _freezer_command(uids: list[str], *, seconds: int) -> list[str]:
    return ["sh", "-c", _IN_OWN_SESSION, _FREEZE_SCRIPT, str(seconds), *uids]


@contextmanager
def _frozen(node: Node, uids: list[str]) -> Iterator[None]:
    with node.attach(_freezer_command(uids, seconds=MAX_STOP_SECONDS)) as freezer:

        def has_answered() -> bool:
            readable, _, _ = select.select([freezer], [], [], 0)
            return bool(readable)

        is_ready = poll(has_answered, seconds=_FREEZE_SECONDS, interval=0.02)
        if not is_ready or os.read(freezer.fileno(), len(_STOPPED)) != _STOPPED:
            raise SourceFailed(f"cannot stop the pods on {node.name}: their control groups do not freeze")

        yield
