"""The user's commands ``before`` and ``after``, which run in a pod around the backup of its application.

Both run in one exec session. It runs ``before``, waits until its stdin ends, and then runs ``after``. So ``after`` runs
even if drkit is killed. The session prints only their exit statuses, as in ``before 0``. Their own output is discarded,
because it may contain a user's data.
"""

from __future__ import annotations

import logging
import os
import select
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeClient, Object, PodProcess
from drkit.cluster.kube.pod_exec import terminate_on_eof
from drkit.cluster.workloads.cluster_pods import workload_of
from drkit.common import process
from drkit.common.errors import SourceFailed
from drkit.common.waiting import poll
from drkit.config.volume_section import VolumeHooks
from drkit.sources.interfaces.source import AfterHook
from drkit.sources.volumes.claim_access import ClaimAccess

_log = logging.getLogger(__name__)

# terminate_on_eof stops this script when stdin ends, whether or not the command has finished.
_BEFORE_SCRIPT = 'sh -c "$1" >/dev/null 2>&1; echo "before $?"; exec sleep 2147483647'

# Arguments: the command `after`, its timeout in seconds, and the command line that runs the script above.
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
"""The time for the first script to stop, on top of the timeout of ``after``."""
_MAX_OUTPUT_BYTES = 100


@contextmanager
def quiet_moment(api: KubeClient, volumes: Sequence[ClaimAccess], hooks: VolumeHooks) -> Iterator[AfterHook | None]:
    """Run the hooks around the block, in one pod that mounts one of the volumes. Yield what a restore has to run.

    Without a running pod, nothing writes to the volumes, and the hooks are skipped.

    Raises:
        SourceFailed: a command failed or timed out.
    """
    place = _choose_container(volumes, hooks.container)
    if place is None:
        _log.info("skipping the hooks of %s: no running pod mounts it", volumes[0])
        yield None
        return

    pod, container = place
    after_hook = AfterHook(workload=workload_of(pod), container=container, command=hooks.after, timeout=hooks.timeout)
    _log.info("running hooks in container %s of pod %s", container, fields.qualified_name(pod))

    with api.execute(*fields.namespaced_name(pod), container, _session_command(hooks), stdin=True) as running:
        session = _HookSession(running, fields.qualified_name(pod))
        try:
            session.require_success("before", hooks.timeout)
            yield after_hook if hooks.after else None
        finally:
            with process.cleaning_up():
                with suppress(SourceFailed):  # a lost connection ends stdin too
                    running.close_stdin()
                session.require_success("after", hooks.timeout + _STOP_SECONDS)


def _choose_container(volumes: Sequence[ClaimAccess], name: str | None) -> tuple[Object, str] | None:
    """Return a pod and its container, by default the first one that mounts a volume. Return None if no pod runs."""
    has_pod = False
    for volume in volumes:
        pods = [pod for pod in volume.workload_pods() if fields.text(pod, "status", "phase") == "Running"]
        has_pod = has_pod or bool(pods)

        for pod in sorted(pods, key=fields.name):
            names_in_pod = volume.volumes_in(pod)
            for container in fields.items(pod, "spec", "containers"):
                mounts_volume = any(mount["name"] in names_in_pod for mount in fields.items(container, "volumeMounts"))
                if container["name"] == name or (name is None and mounts_volume):
                    return pod, container["name"]

    if not has_pod:
        return None
    raise SourceFailed(
        f"no pod that mounts {volumes[0]} has the container {name or 'that mounts it'}", "set hooks.container"
    )


def _session_command(hooks: VolumeHooks) -> list[str]:
    before = terminate_on_eof(["sh", "-c", _BEFORE_SCRIPT, "sh", hooks.before])
    timeout_seconds = max(1, round(hooks.timeout))
    return ["sh", "-c", _SESSION_SCRIPT, "sh", hooks.after, str(timeout_seconds), *before]


class _HookSession:
    """Reads the exit statuses that the session prints."""

    def __init__(self, running: PodProcess, pod: str) -> None:
        self._running = running
        self._pod = pod
        self._output = b""
        self._has_ended = False

    def require_success(self, hook: str, seconds: float) -> None:
        poll(lambda: self._status(hook) or self._has_ended, seconds=seconds, interval=0.05)
        status = self._status(hook)
        if status == "0":
            return

        if status:
            outcome = f"ended with status {status}"
        elif self._has_ended:
            outcome = "was interrupted"
        else:
            outcome = f"did not end within {seconds:.0f} s"

        hint = "run the command with kubectl exec to see its output"
        if hook == "after":
            hint = f"the application may still be paused; {hint}"
        raise SourceFailed(f"the hook `{hook}` in pod {self._pod} {outcome}", hint)

    def _status(self, hook: str) -> str:
        """Return a hook's exit status without waiting, or an empty string if it has not arrived."""
        readable, _, _ = select.select([self._running], [], [], 0)
        if readable:
            block = os.read(self._running.fileno(), _MAX_OUTPUT_BYTES)
            self._output = (self._output + block)[-_MAX_OUTPUT_BYTES:]
            self._has_ended = not block

        complete_lines = self._output.decode(errors="replace").split("\n")[:-1]
        for line in complete_lines:
            name, _, status = line.partition(" ")
            if name == hook and status.isdecimal():
                return status

        return ""
