"""Which PostgreSQL operator and ingress controller a lab runs: the releases, or the stand-ins.

The choice is recorded with the lab. A registry that comes or goes later must not add a second operator to the cluster.
"""

from __future__ import annotations

import http.client
import json
import urllib.request
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

from drkit.errors import PreflightFailed
from drkit.lab import releases
from drkit.lab.workload import real
from drkit.state import write_durably

if TYPE_CHECKING:
    from docker import DockerClient

    from drkit.lab.files import LabFiles
    from drkit.observe.progress import Reporter

MANIFEST_URL = "https://raw.githubusercontent.com/cloudnative-pg/cloudnative-pg/v{tag}/releases/cnpg-{tag}.yaml"
_RECORD = "components.json"
_DOWNLOAD_SECONDS = 30.0


@dataclass(frozen=True, kw_only=True)
class Components:
    """CloudNativePG's operator and Traefik's image. None stands for the stand-in."""

    operator: real.RealOperator | None
    traefik: str | None


def choose(engine: DockerClient, files: LabFiles, reporter: Reporter) -> Components:
    """Return the lab's recorded components, or pull what is available. An operator that the user names comes first.

    Raises:
        PreflightFailed: the user's operator is incomplete or unreadable.
    """
    custom = real.given()
    path = files.directory / _RECORD
    if not path.exists():
        operator = custom or _pull_operator(engine, reporter)
        return Components(operator=operator, traefik=releases.pull(engine, releases.TRAEFIK, reporter))
    recorded = json.loads(path.read_text(encoding="utf-8"))
    operator = real.RealOperator(**recorded["operator"]) if recorded["operator"] else None
    return Components(operator=custom or operator, traefik=recorded["traefik"])


def record(files: LabFiles, components: Components) -> None:
    """Record the choice; call this before anything is deployed."""
    write_durably(files.directory / _RECORD, json.dumps(asdict(components)))


def _pull_operator(engine: DockerClient, reporter: Reporter) -> real.RealOperator | None:
    image = releases.pull(engine, releases.CNPG, reporter)
    if image is None:
        return None
    url = MANIFEST_URL.format(tag=releases.CNPG.tag)
    try:
        with urllib.request.urlopen(url, timeout=_DOWNLOAD_SECONDS) as response:  # noqa: S310 - a constant https URL
            manifest = response.read().decode(errors="replace")
        # The image is also named in OPERATOR_IMAGE_NAME, for the init container of every instance.
        manifest = manifest.replace(releases.CNPG.reference(), image)
        return real.RealOperator(real.as_on_the_reference_cluster(manifest, image), image)
    except (OSError, http.client.HTTPException, PreflightFailed) as error:
        reporter.warn(f"using the stand-in for CloudNativePG: cannot use its manifest {url}: {error}")
        return None
