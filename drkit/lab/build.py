"""Building the lab's Docker images.

The base image is pulled if a registry is reachable, and built from Debian's packages otherwise. The node image adds
k3s: a pulled release, a binary that the user supplies, or the stand-in.
"""

from __future__ import annotations

import io
import os
import shutil
import tarfile
from typing import TYPE_CHECKING, Any, BinaryIO

from docker.errors import APIError, DockerException, ImageNotFound

from drkit import process
from drkit.errors import DrkitError, PreflightFailed
from drkit.lab.packages import debian_mirror
from drkit.lab.recipes import BASE, REPOSITORY, SUITE, Layer, Recipe
from drkit.state import cache_dir, exclusive
from drkit.workspace import workspace

if TYPE_CHECKING:
    from pathlib import Path

    from docker import DockerClient

    from drkit.observe.progress import Reporter

_PULLED = f"debian:{SUITE}-slim"
_BUILD_SECONDS = 3600.0
"""Also the limit for waiting for another process that builds the same image."""


def ensure(engine: DockerClient, recipe: Recipe, reporter: Reporter) -> str:
    """Build a recipe's image if it is missing, and return its tag.

    Raises:
        DrkitError: the build failed; the last lines of its output are in the message.
        PreflightFailed: the base image can neither be pulled nor built here.
    """
    if is_here(engine, recipe.tag):
        return recipe.tag
    with _one_at_a_time(recipe.name, reporter):
        if not is_here(engine, recipe.tag):
            if recipe.base == BASE:
                ensure_base(engine, reporter)
            with reporter.task(f"building the image {recipe.name}"):
                _build(engine, recipe.name, recipe.tag, recipe.base, io.BytesIO(recipe.context()), reporter)
    return recipe.tag


def ensure_layer(engine: DockerClient, layer: Layer, reporter: Reporter) -> str:
    """Build a layer's image if it is missing, and return its tag. Errors are as for ``ensure_image``."""
    if is_here(engine, layer.tag):
        return layer.tag
    with _one_at_a_time(layer.name, reporter), workspace(cache_dir() / "lab") as directory:
        if not is_here(engine, layer.tag):
            root = directory / "root"
            root.mkdir(mode=0o755)
            layer.lay_out(root)
            with reporter.task(f"building the image {layer.name}"), (directory / "context.tar").open("w+b") as file:
                _layer_context(root, file)
                _build(engine, layer.name, layer.tag, layer.base, file, reporter)
    return layer.tag


def _layer_context(root: Path, file: BinaryIO) -> None:
    dockerfile = b"ARG BASE\nFROM ${BASE}\nCOPY root/ /\n"
    with tarfile.open(fileobj=file, mode="w") as archive:
        entry = tarfile.TarInfo("Dockerfile")
        entry.size = len(dockerfile)
        archive.addfile(entry, io.BytesIO(dockerfile))
        archive.add(root, "root")
    file.seek(0)


def ensure_base(engine: DockerClient, reporter: Reporter) -> str:
    """Pull or build the base image of all others if it is missing, and return its tag.

    Raises:
        PreflightFailed: the image can neither be pulled nor built on this host.
    """
    with _one_at_a_time("base", reporter):
        if is_here(engine, BASE):
            return BASE
        try:
            with reporter.task(f"pulling {_PULLED}"):
                engine.images.pull(_PULLED).tag(BASE)
        except DockerException as error:
            reporter.note(f"{_PULLED} cannot be pulled ({error}); building it from Debian's packages instead")
            _bootstrap(engine, reporter)
    return BASE


def is_here(engine: DockerClient, tag: str) -> bool:
    """Return whether the engine has an image with this tag."""
    try:
        engine.images.get(tag)
    except ImageNotFound:
        return False
    return True


def _one_at_a_time(name: str, reporter: Reporter) -> Any:
    return exclusive(
        f"lab-image-{name}",
        f"building the lab's image {name}",
        _BUILD_SECONDS,
        lambda holder: DrkitError(f"the lab's image {name} is still being built by {holder}"),
        lambda holder: reporter.note(f"the image {name} is being built by {holder}: waiting for it"),
        cache_dir(),
    )


def _build(engine: DockerClient, name: str, tag: str, base: str, context: BinaryIO, reporter: Reporter) -> None:
    # Every engine has the classic builder, whereas BuildKit's client is a separate package.
    lines: list[str] = []
    events = engine.api.build(
        fileobj=context,
        custom_context=True,
        tag=tag,
        buildargs={"BASE": base},
        labels={f"{REPOSITORY}.image": name},
        rm=True,
        forcerm=True,
        decode=True,
        use_config_proxy=True,
    )
    try:
        for message in events:
            text = str(message.get("stream", "")).strip()
            lines.append(text)
            if text.startswith("Step "):
                reporter.note(f"{name}: {text.split(' : ', 1)[0].lower()}")
            if "error" in message:
                output = process.tail("\n".join([*lines, message["error"]]))
                raise DrkitError(
                    f"the image {name} could not be built\n{output}",
                    "Debian's package mirror must be reachable from containers",
                )
    except APIError as error:
        raise DrkitError(f"the image {name} could not be built: {error}") from error


def _bootstrap(engine: DockerClient, reporter: Reporter) -> None:
    missing = [program for program in ("debootstrap", "tar") if shutil.which(program) is None]
    if missing or os.geteuid() != 0:
        requirements = " and ".join([*missing, *(["root privileges"] if os.geteuid() != 0 else [])])
        raise PreflightFailed(
            f"cannot pull {_PULLED}, and building it from Debian's packages requires {requirements}",
            "make a registry reachable (docker pull debian:trixie-slim), or, as root: apt-get install debootstrap",
        )
    with workspace(cache_dir() / "lab") as directory, reporter.task(f"debootstrap of Debian {SUITE}"):
        root = directory / "root"
        # In a private mount namespace, mounts vanish even after a kill, so cleanup cannot descend into them.
        argv = [
            "unshare",
            "--mount",
            "debootstrap",
            "--variant=minbase",
            SUITE,
            str(root),
            *filter(None, [debian_mirror()]),
        ]
        result = process.run(argv, deadline=_BUILD_SECONDS, env=process.clean_environment())
        if result.status != 0:
            output = result.stdout.decode(errors="replace") + result.stderr
            raise DrkitError(f"debootstrap failed\n{process.tail(output)}", "Debian's package mirror must be reachable")
        for package in (root / "var/cache/apt/archives").glob("*.deb"):
            package.unlink()
        _import(engine, root)


def _import(engine: DockerClient, root: Path) -> None:
    tar = process.spawn(["tar", "--numeric-owner", "-C", str(root), "-c", "."])
    try:
        engine.api.import_image(src=tar.stdout, stream_src=True, repository=f"{REPOSITORY}/importing", tag=SUITE)
        if tar.wait() != 0:
            raise DrkitError("tar failed to archive the Debian root filesystem", "check the free disk space")
        engine.images.get(f"{REPOSITORY}/importing:{SUITE}").tag(BASE)
    finally:
        process.stop(tar)
        if is_here(engine, f"{REPOSITORY}/importing:{SUITE}"):
            engine.images.remove(f"{REPOSITORY}/importing:{SUITE}")
