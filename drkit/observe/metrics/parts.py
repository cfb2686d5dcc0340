"""What goes into which group of a Pushgateway: who pushes replaces a group as a whole, and may know a part alone. Pure.

A pod of ``drkit cronjobs`` knows its own job, and the vault that this backs up into. Would all of them push one group,
each would take away what the others told; would each tell all that it sees, old news of one would stand beside new ones
of another.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.observe.metrics.families import FAMILIES

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from drkit.config.metrics import Part
    from drkit.observe.metrics.samples import Sample

PART, VAULT = LABELS = ("part", "vault")
"""Grouping labels of scoped pushes."""
_OF_JOB = (
    "drkit_build_info",
    "drkit_drill_",
    "drkit_job_",
    "drkit_point_verified_",
    "drkit_proof_",
    "drkit_verification_",
)
_COLLECTED = "drkit_collected_timestamp_seconds"


def groups(found: Sequence[Sample], part: Part | None) -> Iterator[tuple[Mapping[str, str], Sequence[Sample]]]:
    """Yield the Pushgateway groups to replace, each with its grouping labels other than ``cluster``.

    A push replaces an entire group, and a CronJob pod knows only its own job and vaults. With one shared group, pods
    would erase each other's metrics. If every pod pushed all that it sees, stale and fresh values would coexist.
    """
    if part is None:
        yield {}, found
        return
    yield {PART: part.name}, [sample for sample in found if sample.name.startswith(_OF_JOB)]
    for vault in part.vaults:
        yield {VAULT: vault}, [sample for sample in found if sample.name == _COLLECTED or _vault(sample) == vault]


def _vault(sample: Sample) -> str | None:
    labels = FAMILIES[sample.name].labels
    return sample.labels[labels.index(VAULT)] if VAULT in labels else None
