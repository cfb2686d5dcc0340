"""Run an application in a lab. Its database is in a plain pod beside it."""

from __future__ import annotations

import json
import shutil
from collections.abc import Mapping
from pathlib import Path
from string import Template
from typing import Any

from docker import DockerClient

from drkit.common.progress import PlainReporter
from drkit_lab.image_build import ensure_image, ensure_layer
from drkit_lab.image_recipes import BASE_IMAGE, POSTGRES, REPOSITORY, ContextFile, ImageLayer, ImageRecipe, read_recipe
from tests.support.applications.application import PASSWORD, Application, Endpoint, Place, database_statements
from tests.support.lab.lab_commands import kubectl
from tests.support.lab.lost_cluster import Lab
from tests.support.waiting import until

_CLAIM = "data"
"""The claim in the namespace of each application that has a volume."""
_DIRECTORY = Path(__file__).parent
_START_SECONDS = 600


def build_image(engine: DockerClient, application: Application) -> str:
    """Return the tag of an image with the same installation that runs as a process. It does not run as root."""
    dockerfile = ContextFile("Dockerfile", (_DIRECTORY / "Dockerfile").read_bytes())
    base = ensure_image(engine, ImageRecipe("application-base", BASE_IMAGE, (dockerfile,)), PlainReporter())
    installation = application.install()

    def write_files(root: Path) -> None:
        if installation.is_dir():
            shutil.copytree(installation, root / application.name, symlinks=True)
        else:
            shutil.copy(installation, root / application.name)

    # The path in the cache changes with the version.
    layer = ImageLayer(application.name, base, str(installation), write_files)
    return _rename(engine, ensure_layer(engine, layer, PlainReporter()))


def build_postgres_image(engine: DockerClient) -> str:
    """Return the tag of an image with PostgreSQL."""
    return _rename(engine, ensure_image(engine, read_recipe(POSTGRES), PlainReporter()))


def _rename(engine: DockerClient, tag: str) -> str:
    """Give an image a second name, which says nothing about its content."""
    _, _, digest = tag.partition(":")
    anonymous = f"{REPOSITORY}/service:{digest}"
    engine.images.get(tag).tag(anonymous)
    return anonymous


def deploy(lab: Lab, application: Application, image: str, postgres_image: str) -> int:
    """Create the application's objects and its database, and return its node port. The nodes must have the images."""
    _kubectl(lab, "create", "-f", "-", stdin=render_objects(application, image))

    if application.has_database:
        statements = "\n".join(database_statements(application))
        values = {"name": application.name, "image": postgres_image, "statements": statements}
        _kubectl(lab, "create", "-f", "-", stdin=_render("postgres.yaml", values))

    name = application.name
    return int(_kubectl(lab, "-n", name, "get", "service", name, "-o", "jsonpath={.spec.ports[0].nodePort}"))


def wait_for_endpoint(application: Application, node_address: str, node_port: int) -> Endpoint:
    """Return the endpoint once the application answers through its Service."""
    endpoint = Endpoint(f"http://{node_address}:{node_port}")
    until(lambda: endpoint.answers(application.ready_path), _START_SECONDS, 1)
    return endpoint


def render_objects(application: Application, image: str) -> str:
    """Return the application's namespace and everything in it, as YAML."""
    name = application.name
    place = Place(
        installation=Path("/", name),
        settings=Path("/settings"),
        volume=Path("/data"),
        database_url=f"postgresql://{name}:{PASSWORD}@backend/{name}",
        address="0.0.0.0",  # noqa: S104 - inside the pod
        port=8080,
    )
    launch = application.launch(place)
    storage = {"persistentVolumeClaim": {"claimName": _CLAIM}} if application.has_volume else {"emptyDir": {}}
    values = {
        "name": name,
        "image": image,
        "port": place.port,
        "ready_path": application.ready_path,
        "argv": launch.argv,
        "environment": launch.environment,
        "files": launch.files,
        "volume": {"name": "data", **storage},
    }

    documents = [_render("objects.yaml", values)]
    if application.has_volume:
        documents.append(json.dumps(_claim(name)))
    return "---\n".join(documents)


def _render(file: str, values: Mapping[str, object]) -> str:
    template = Template((_DIRECTORY / file).read_text())
    return template.substitute({key: json.dumps(value) for key, value in values.items()})


def _claim(namespace: str) -> dict[str, Any]:
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": _CLAIM, "namespace": namespace},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
    }


def _kubectl(lab: Lab, *words: str, stdin: str = "") -> str:
    result = kubectl(lab, *words, stdin=stdin)
    assert result.status == 0, result.err
    return result.out
