"""A probe for the prober process, and its results."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from drkit.availability.drill.probes.prober_config import ConfiguredProbe, ControlRequest
from drkit.availability.drill.record import ProbeResult, read_record
from drkit.availability.drill.resolved_scenario import CONTROL, Probe
from tests.support import waiting

until = partial(waiting.until, every=0.05)  # most conditions parse the whole record


def read_results(path: Path, probe: str) -> list[ProbeResult]:
    return [entry for entry in read_record(path) if isinstance(entry, ProbeResult) and entry.probe == probe]


def control(every: float = 0.05) -> ConfiguredProbe:
    return ConfiguredProbe(
        Probe(
            name="control",
            kind=CONTROL,
            where="the prober's parent",
            every=every,
            timeout=30.0,
            window=None,
            session=True,
        ),
        ControlRequest(),
    )
