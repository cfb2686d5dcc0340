"""The image of a lab's nodes: a machine, and k3s on it, which is the stand-in or the real one that was given."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from docker.errors import APIError, ContainerError

from drkit import process
from drkit.errors import PreflightFailed
from drkit.lab.build import ensure, ensure_base, ensure_layer, is_here
from drkit.lab.engine import LABEL
from drkit.lab.k3s import build, given, recipe
from drkit.lab.parallel import concurrently
from drkit.lab.recipes import File, Layer, Recipe, read

if TYPE_CHECKING:
    from docker import DockerClient

    from drkit.lab.k3s.given import GivenK3s
    from drkit.lab.spec import LabSpec
    from drkit.observe.progress import Reporter

_INIT = Path("/proc/1/status")
_SYS_RESOURCE_BIT = 24
"""The bit in a capability mask (capabilities(7), linux/capability.h)."""


def ensure_lab_node(engine: DockerClient, spec: LabSpec, k3s: GivenK3s | None, reporter: Reporter) -> str:
    """Return the node image of a lab, building it if it is missing. Errors are as for ``ensure_node``."""
    if spec.k3s_image is not None:
        return _ensure_released(engine, spec.k3s_image, reporter)
    return ensure_node(engine, k3s, reporter, kine=spec.needs_kine)


def _ensure_released(engine: DockerClient, image: str, reporter: Reporter) -> str:
    machine = ensure(engine, read("node"), reporter)
    write = partial(given.write_support_files, build.UNITS)
    base = ensure_layer(engine, Layer("k3s-support", machine, given.files_digest(None, build.UNITS), write), reporter)
    template = read("released-k3s-node", base)
    files = tuple(File(file.name, file.content.replace(b"@K3S_IMAGE@", image.encode())) for file in template.files)
    return ensure(engine, Recipe(template.name, base, files), reporter)


def ensure_node(engine: DockerClient, k3s: GivenK3s | None, reporter: Reporter, *, kine: bool = False) -> str:
    """Build a node image if it is missing, and return its tag.

    Args:
        k3s: a user-supplied binary, or None for the stand-in.
        kine: whether the stand-in must support the SQLite and PostgreSQL datastores.

    Raises:
        PreflightFailed: the binary is not a k3s for this host, or the base image is unavailable.
        DrkitError: the build failed.
    """
    if k3s is None:
        return _ensure_stand_in(engine, reporter, kine=kine)
    machine = ensure(engine, read("node"), reporter)
    tag = ensure_layer(engine, _given(machine, k3s), reporter)
    _check(engine, tag, k3s)
    return tag


def _ensure_stand_in(engine: DockerClient, reporter: Reporter, *, kine: bool) -> str:
    """Build in layers, so that a change to the stand-in's code does not copy Kubernetes again."""

    def compile_programs(module: recipe.Module) -> dict[str, Path]:
        return build.build(module, reporter.note, partial(ensure_base, engine, reporter))

    def write_addons(root: Path) -> None:
        build.write_addons(compile_programs(recipe.ADDONS_MODULE), root)

    def write_kine(root: Path) -> None:
        build.write_programs(compile_programs(recipe.KINE_MODULE), root)

    def ensure_kubernetes() -> None:
        ensure(engine, machine, reporter)
        ensure_layer(engine, kubernetes, reporter)

    machine = read("node")
    kubernetes = Layer("kubernetes", machine.tag, recipe.KUBERNETES, build.write_kubernetes)
    addons = Layer("addons", kubernetes.tag, recipe.digest(recipe.ADDONS_MODULE), write_addons)
    if not is_here(engine, addons.tag):
        concurrently(ensure_kubernetes, partial(compile_programs, recipe.ADDONS_MODULE))
    tag = ensure_layer(engine, addons, reporter)
    if kine:
        tag = ensure_layer(engine, Layer("kine", tag, recipe.digest(recipe.KINE_MODULE), write_kine), reporter)
    return ensure_layer(engine, Layer("k3s-node", tag, build.files_digest(), build.write_node_files), reporter)


def _given(machine: str, k3s: GivenK3s) -> Layer:
    def write_files(root: Path) -> None:
        given.write_node_files(k3s, build.UNITS, root)

    return Layer("given-k3s-node", machine, given.files_digest(k3s, build.UNITS), write_files)


def _check(engine: DockerClient, tag: str, k3s: GivenK3s) -> None:
    """Run ``k3s --version`` in the node image, without network access."""
    try:
        stdout = engine.containers.run(
            tag, [f"/{given.BINARY}", "--version"], network_mode="none", remove=True, labels={f"{LABEL}.check": tag}
        )
        output = stdout.decode(errors="replace")
    except (APIError, ContainerError) as error:
        output = str(error)
    if given.version_line(output) is None:
        engine.images.remove(tag, force=True)
        raise PreflightFailed(
            f"{k3s.binary} is not k3s, or is for another architecture; --version printed:\n{process.tail(output)}",
            "download k3s or k3s-arm64 from github.com/k3s-io/k3s/releases",
        )


def more_capabilities(k3s: GivenK3s | str | None) -> tuple[str, ...]:
    """Return the additional capabilities that the real k3s needs to set OOM scores.

    The stand-in disables this in containerd. k3s releases before March 2026 have no such setting.
    """
    return ("SYS_RESOURCE",) if k3s is not None and may_grant_sys_resource(_INIT.read_text()) else ()


def may_grant_sys_resource(status: str) -> bool:
    """Return whether SYS_RESOURCE is in the bounding set shown by ``/proc/1/status``."""
    bounding = next(line.split()[1] for line in status.splitlines() if line.startswith("CapBnd:"))
    return bool(int(bounding, 16) >> _SYS_RESOURCE_BIT & 1)
