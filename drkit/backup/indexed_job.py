"""The Indexed Job that drkit runs in, and the completion of its other pods.

``completedIndexes`` and ``failedIndexes`` in the Job's status are lists of ranges such as ``0-2,5``:
https://kubernetes.io/docs/concepts/workloads/controllers/job/#backoff-limit-per-index
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

from drkit.common import process
from drkit.common.clock import parse_timestamp
from drkit.common.errors import ConfigurationError
from drkit.points import archive_names

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from drkit.cluster.kube.api import KubeApi, Object


NAMESPACE, NAME = "DRKIT_JOB_NAMESPACE", "DRKIT_JOB_NAME"
"""The environment variables that identify the Job."""
_POLL_SECONDS: Final = 3.0


def get_job(api: KubeApi, environment: Mapping[str, str] = os.environ) -> Object:
    """Return the Job that this pod belongs to.

    Raises:
        ConfigurationError: drkit is not running in a Job.
        KubeRefused: the API server denied the request.
    """
    namespace, name = environment.get(NAMESPACE, ""), environment.get(NAME, "")
    if not namespace or not name:
        message = f"sealing: {NAMESPACE} and {NAME} do not name a Job"
        raise ConfigurationError(message, "run it only in the pods from `cronjobs render`")
    return api.get(f"/apis/batch/v1/namespaces/{quote(namespace, safe='')}/jobs/{quote(name, safe='')}")


def shared_point_id(job: Object) -> str:
    """Return the id of the recovery point that the Job's pods create together."""
    metadata = job["metadata"]
    return archive_names.shared_point_id(parse_timestamp(metadata["creationTimestamp"]), str(metadata["uid"]))


def others_are_done(job: Object, own_index: int) -> bool:
    """Return whether all other pods have completed or failed permanently."""
    status = job.get("status") or {}
    completed = parse_indexes(str(status.get("completedIndexes") or ""))
    failed = parse_indexes(str(status.get("failedIndexes") or ""))
    return set(range(int(job["spec"]["completions"]))) - {own_index} <= completed | failed


def parse_indexes(text: str) -> set[int]:
    """Expand a list of ranges from a Job's status, such as ``0-2,5``.

    See https://kubernetes.io/docs/concepts/workloads/controllers/job/#backoff-limit-per-index
    """
    numbers: set[int] = set()
    for part in filter(None, text.split(",")):
        first, _, last = part.partition("-")
        numbers.update(range(int(first), int(last or first) + 1))
    return numbers


def wait_for_others(fetch_job: Callable[[], Object], pause: Callable[[float], None] = process.pause) -> Object:
    """Wait until all other pods have finished, and return the Job. The caller has the last index."""
    while not others_are_done(job := fetch_job(), int(job["spec"]["completions"]) - 1):
        pause(_POLL_SECONDS)
    return job
