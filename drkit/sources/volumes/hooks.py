"""The commands ``before`` and ``after`` of a volume. Both run in one session, whose end starts the second.

So ``after`` runs even if drkit is killed. Their output is discarded, because it may contain a user's data.
"""

from __future__ import annotations

import os
import select
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeClient, Object, PodProcess
from drkit.cluster.kube.pod_exec import terminate_on_eof
from drkit.common import process
from drkit.common.errors import SourceFailed
from drkit.common.values import Ref
from drkit.common.waiting import poll
from drkit.config.volume_section import VolumeHooks
from drkit.sources.volumes.claims import ClaimAccess, pod_claims

# The supervisor stops this when stdin ends, whether or not the command has finished.
_BEFORE_SCRIPT = 'sh -c "$1" >/dev/null 2>&1; echo "before $?"; exec sleep 2147483647'
_SESSION_SCRIPT = """trap : HUP PIPE TERM
after=$1 seconds=$2
shift 2
"$@"
set -- sh -c "$after"
if timeout 5 true 2>/dev/null; then set -- timeout "$seconds" "$@"; fi
"$@" </dev/null >/dev/null 2>&1
echo "after $?"
"""
_STOP_SECONDS = 10.0


@contextmanager
def quiet_moment(api: KubeClient, access: ClaimAccess, hooks: VolumeHooks | None) -> Iterator[None]:
    """Run the hooks around the block. Without a running pod, nothing writes to the volume, and they are skipped.

    Raises:
        SourceFailed: a command failed or timed out.
    """
    pods = [pod for pod in access.workload_pods() if fields.text(pod, "status", "phase") == "Running"] if hooks else []
    if hooks is None or not pods:
        yield
        return
    pod, container = _choose_container(pods, access.claim, hooks.container)
    before = terminate_on_eof(["sh", "-c", _BEFORE_SCRIPT, "sh", hooks.before])
    argv = ["sh", "-c", _SESSION_SCRIPT, "sh", hooks.after, str(max(1, round(hooks.timeout))), *before]
    with api.execute(access.claim.namespace, pod, container, argv, stdin=True) as running:
        session = _HookSession(running, f"{access.claim.namespace}/{pod}")
        try:
            session.require_success("before", hooks.timeout)
            yield
        finally:
            with process.cleaning_up():
                with suppress(SourceFailed):  # a lost connection ends stdin too
                    running.close_stdin()
                session.require_success("after", hooks.timeout + _STOP_SECONDS)


def _choose_container(pods: list[Object], claim: Ref, name: str | None) -> tuple[str, str]:
    for pod in sorted(pods, key=fields.name):
        volumes = {volume for volume, claimed in pod_claims(pod).items() if claimed == claim.name}
        for container in fields.items(pod, "spec", "containers"):
            mounts = {mount["name"] for mount in fields.items(container, "volumeMounts")}
            if container["name"] == name or (name is None and volumes & mounts):
                return fields.name(pod), container["name"]
    raise SourceFailed(
        f"no pod that mounts {claim} has the container {name or 'that mounts it'}", "set hooks.container"
    )


class _HookSession:
    def __init__(self, running: PodProcess, pod: str) -> None:
        self._running = running
        self._pod = pod
        self._output = b""
        self._has_ended = False

    def require_success(self, hook: str, seconds: float) -> None:
        poll(lambda: self._status(hook) or self._has_ended, seconds=seconds, interval=0.05)
        if (status := self._status(hook)) != "0":
            unfinished = "was interrupted" if self._has_ended else f"did not end within {seconds:.0f} s"
            outcome = f"ended with status {status}" if status else unfinished
            consequence = "the application may still be paused; " if hook == "after" else ""
            raise SourceFailed(
                f"the hook `{hook}` in pod {self._pod} {outcome}",
                f"{consequence}run the command with kubectl exec to see its output",
            )

    def _status(self, hook: str) -> str:
        if select.select([self._running], [], [], 0)[0]:
            block = os.read(self._running.fileno(), 100)
            self._output = (self._output + block)[-100:]
            self._has_ended = not block
        reports = (line.partition(" ") for line in self._output.decode(errors="replace").split("\n")[:-1])
        return next((status for name, _, status in reports if name == hook and status.isdecimal()), "")
