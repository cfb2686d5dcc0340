"""Building the lab's Docker images.

The base image is pulled if a registry is reachable, and built from Debian's packages otherwise. The node image adds
k3s: a pulled release, a binary that the user supplies, or the stand-in.

Several threads and processes may need the same image at once. So each build holds a lock, and checks again under that
lock whether the image is still missing.
"""

from __future__ import annotations

import io
import logging
import os
import shutil
import tarfile
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, as_completed
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import BinaryIO, TypeVar

from docker import DockerClient
from docker.errors import APIError, ContainerError, DockerException, ImageNotFound

from drkit.common import process
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.progress import Reporter
from drkit.common.state import cache_dir, exclusive_lock, workspace
from drkit_lab import packages
from drkit_lab.docker_engine import LABEL
from drkit_lab.image_recipes import (
    BASE_IMAGE,
    DEBIAN_SUITE,
    REPOSITORY,
    ContextFile,
    ImageLayer,
    ImageRecipe,
    read_recipe,
)
from drkit_lab.k3s import released, standin_build
from drkit_lab.k3s.released import CustomK3s
from drkit_lab.stand_in_policy import check_stand_in_allowed
from drkit_lab.topology import LabSpec

_SLIM_OPTIONS = (
    "--dpkgopt=force-unsafe-io",
    "--dpkgopt=path-exclude /usr/share/doc/*",
    "--dpkgopt=path-exclude /usr/share/locale/*",
    '--aptopt=Acquire::Languages "none"',
    # The first packages are unpacked without dpkg.
    '--customize-hook=rm -rf "$1"/usr/share/locale/*',
)
"""As in Debian's slim image, packages are installed without fsync, documentation and translations."""
_UPSTREAM_BASE = f"debian:{DEBIAN_SUITE}-slim"
_BUILD_SECONDS = 3600.0
"""Also the limit for waiting for another process that builds the same image."""

_INIT_STATUS = Path("/proc/1/status")
_SYS_RESOURCE_BIT = 24
"""The bit in a capability mask (capabilities(7), linux/capability.h)."""

_thread_locks: dict[str, threading.Lock] = {}
"""By the name of the image."""

_log = logging.getLogger(__name__)

T = TypeVar("T")


def ensure_image(engine: DockerClient, recipe: ImageRecipe, reporter: Reporter) -> str:
    """Build a recipe's image if it is missing, and return its tag.

    Raises:
        DrkitError: the build failed; the last lines of its output are in the message.
        PreflightFailed: the base image can neither be pulled nor built here.
    """
    if image_exists(engine, recipe.tag):
        return recipe.tag

    with lock_image(recipe.name, reporter):
        if image_exists(engine, recipe.tag):
            return recipe.tag

        if recipe.parent is not None:
            ensure_image(engine, recipe.parent, reporter)
        elif recipe.base == BASE_IMAGE:
            ensure_base(engine, reporter)

        with reporter.task(f"building the image {recipe.name}"):
            _build(engine, recipe, io.BytesIO(recipe.context()))

    return recipe.tag


def ensure_layer(engine: DockerClient, layer: ImageLayer, reporter: Reporter) -> str:
    """Build a layer's image if it is missing, and return its tag. Its base image must exist.

    Errors are as for ``ensure_image``.
    """
    if image_exists(engine, layer.tag):
        return layer.tag

    with lock_image(layer.name, reporter), workspace(cache_dir() / "lab") as directory:
        if image_exists(engine, layer.tag):
            return layer.tag

        root = directory / "root"
        root.mkdir(mode=0o755)
        layer.write_files(root)

        with reporter.task(f"building the image {layer.name}"), (directory / "context.tar").open("w+b") as context:
            _write_layer_context(root, context)
            _build(engine, layer, context)

    return layer.tag


def _write_layer_context(root: Path, file: BinaryIO) -> None:
    """Write a build context that copies ``root`` over the base image, and rewind the file."""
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
        PreflightFailed: the image can neither be pulled nor built on this machine.
    """
    with lock_image("base", reporter):
        if image_exists(engine, BASE_IMAGE):
            return BASE_IMAGE

        reporter.note("building the lab's images; with all compiling, this takes 2 to 3 minutes on two cores, once")
        try:
            engine.images.pull(_UPSTREAM_BASE).tag(BASE_IMAGE)
        except DockerException as error:
            _log.info("pulling %s: %s", _UPSTREAM_BASE, error)
            reporter.note(f"cannot pull {_UPSTREAM_BASE}: building it from Debian's packages")
            _bootstrap_debian(engine, reporter)

    return BASE_IMAGE


def image_exists(engine: DockerClient, tag: str) -> bool:
    """Return whether the engine has an image with this tag."""
    try:
        engine.images.get(tag)
    except ImageNotFound:
        return False
    return True


@contextmanager
def lock_image(name: str, reporter: Reporter) -> Iterator[None]:
    """Lock an image's build against other threads and processes. Only a wait for another process is reported."""

    def report_wait(holder: str) -> None:
        reporter.note(f"the image {name} is being built by {holder}: waiting for it")

    thread_lock = _thread_locks.setdefault(name, threading.Lock())
    process_lock = exclusive_lock(
        f"lab-image-{name}",
        activity=f"building the lab's image {name}",
        wait=_BUILD_SECONDS,
        make_error=lambda holder: DrkitError(f"the lab's image {name} is still being built by {holder}"),
        on_wait=report_wait,
        shared=cache_dir(),
    )

    with thread_lock, process_lock:
        yield


def _build(engine: DockerClient, image: ImageRecipe | ImageLayer, context: BinaryIO) -> None:
    # Every engine has the classic builder, whereas BuildKit's client is a separate package.
    events = engine.api.build(
        fileobj=context,
        custom_context=True,
        tag=image.tag,
        buildargs={"BASE": image.base},
        labels={f"{REPOSITORY}.image": image.name},
        rm=True,
        forcerm=True,
        decode=True,
        use_config_proxy=True,
    )

    lines: list[str] = []
    try:
        for event in events:
            text = str(event.get("stream", "")).strip()
            lines.append(text)
            if text.startswith("Step "):
                _log.info("image %s: %s", image.name, text)

            if "error" in event:
                output = process.tail("\n".join([*lines, event["error"]]))
                raise DrkitError(
                    f"the image {image.name} could not be built\n{output}",
                    "Debian's package mirror must be reachable from containers",
                )
    except APIError as error:
        raise DrkitError(f"the image {image.name} could not be built: {error}") from error


def _bootstrap_debian(engine: DockerClient, reporter: Reporter) -> None:
    """Build the base image from Debian's packages. mmdebstrap is much faster than debootstrap."""
    _check_bootstrap_requirements()

    with workspace(cache_dir() / "lab") as directory, reporter.task(f"installing Debian {DEBIAN_SUITE} in an image"):
        root = directory / "root"

        # In a private mount namespace, mounts vanish even after a kill, so cleanup cannot descend into them.
        argv = ["unshare", "--mount", "mmdebstrap", "--variant=minbase", *_SLIM_OPTIONS, DEBIAN_SUITE, str(root)]
        if mirror := packages.debian_mirror():
            argv.append(mirror)

        result = process.run(argv, deadline=_BUILD_SECONDS, env=process.clean_environment())
        if result.status != 0:
            output = result.stdout.decode(errors="replace") + result.stderr
            raise DrkitError(f"mmdebstrap failed\n{process.tail(output)}", "Debian's package mirror must be reachable")

        _import_root_filesystem(engine, root)


def _check_bootstrap_requirements() -> None:
    missing = [program for program in ("mmdebstrap", "tar") if shutil.which(program) is None]
    if os.geteuid() != 0:
        missing.append("root privileges")

    if missing:
        requirements = " and ".join(missing)
        raise PreflightFailed(
            f"cannot pull {_UPSTREAM_BASE}, and building it from Debian's packages requires {requirements}",
            "make a registry reachable (docker pull debian:trixie-slim), or, as root: apt-get install mmdebstrap",
        )


def _import_root_filesystem(engine: DockerClient, root: Path) -> None:
    """Import a directory as the base image. The image gets its real tag only after tar has succeeded."""
    staging_repository = f"{REPOSITORY}/importing"
    staging_image = f"{staging_repository}:{DEBIAN_SUITE}"

    tar = process.spawn(["tar", "--numeric-owner", "-C", str(root), "-c", "."])
    try:
        engine.api.import_image(src=tar.stdout, stream_src=True, repository=staging_repository, tag=DEBIAN_SUITE)
        if tar.wait() != 0:
            raise DrkitError("tar failed to archive the Debian root filesystem", "check the free disk space")

        engine.images.get(staging_image).tag(BASE_IMAGE)
    finally:
        process.stop(tar)
        if image_exists(engine, staging_image):
            engine.images.remove(staging_image)


def ensure_lab_node(engine: DockerClient, spec: LabSpec, k3s: CustomK3s | None, reporter: Reporter) -> str:
    """Return the node image of a lab, building it if it is missing. Errors are as for ``ensure_node``."""
    if spec.k3s_image is not None:
        return _ensure_released(engine, spec.k3s_image, reporter)
    return ensure_node(engine, k3s, reporter, kine=spec.needs_kine)


def _ensure_released(engine: DockerClient, k3s_image: str, reporter: Reporter) -> str:
    """Build a node image that takes k3s from a pulled image."""
    machine_tag = ensure_image(engine, read_recipe("node"), reporter)

    support_layer = ImageLayer(
        name="k3s-support",
        base=machine_tag,
        digest=released.files_digest(None, standin_build.UNITS),
        write_files=partial(released.write_support_files, standin_build.UNITS),
    )
    base = ensure_layer(engine, support_layer, reporter)

    template = read_recipe("released-k3s-node", base)
    files = []
    for file in template.files:
        content = file.content.replace(b"@K3S_IMAGE@", k3s_image.encode())
        files.append(ContextFile(file.name, content))

    return ensure_image(engine, ImageRecipe(template.name, base, tuple(files)), reporter)


def ensure_node(engine: DockerClient, k3s: CustomK3s | None, reporter: Reporter, *, kine: bool = False) -> str:
    """Build a node image if it is missing, and return its tag.

    Args:
        k3s: a user-supplied binary, or None for the stand-in.
        kine: whether the stand-in must support the SQLite and PostgreSQL datastores.

    Raises:
        PreflightFailed: the binary is not a k3s for this machine, or the base image is unavailable.
        DrkitError: the build failed.
    """
    if k3s is None:
        check_stand_in_allowed("k3s", "the lab was created without a release")
        return _ensure_stand_in(engine, reporter, kine=kine)

    machine_tag = ensure_image(engine, read_recipe("node"), reporter)
    tag = ensure_layer(engine, _custom_k3s_layer(machine_tag, k3s), reporter)
    _check_custom_k3s(engine, tag, k3s)
    return tag


def _ensure_stand_in(engine: DockerClient, reporter: Reporter, *, kine: bool) -> str:
    """Build a node image with the stand-in for k3s.

    The stand-in's own code is the last layer, so that a change to it does not copy Kubernetes again.
    """
    tag = _ensure_kubernetes_with_addons(engine, reporter)
    if kine:
        tag = _ensure_kine(engine, tag, reporter)

    layer = ImageLayer(
        name="k3s-node", base=tag, digest=standin_build.files_digest(), write_files=standin_build.write_node_files
    )
    return ensure_layer(engine, layer, reporter)


def _ensure_kubernetes_with_addons(engine: DockerClient, reporter: Reporter) -> str:
    compile_addons = partial(_compile, engine, standin_build.ADDONS_MODULE, reporter)

    machine = read_recipe("node")
    kubernetes = ImageLayer(
        name="kubernetes",
        base=machine.tag,
        digest=packages.KUBERNETES_VERSION,
        write_files=standin_build.write_kubernetes,
    )
    addons = ImageLayer(
        name="addons",
        base=kubernetes.tag,
        digest=f"{standin_build.module_digest(standin_build.ADDONS_MODULE)} {standin_build.IMAGE_PREFIX}",
        write_files=lambda root: standin_build.write_addons(compile_addons(), root),
    )

    def ensure_kubernetes() -> None:
        ensure_image(engine, machine, reporter)
        ensure_layer(engine, kubernetes, reporter)

    # The programs are downloaded and compiled while the images below them are built. Their layers find them cached.
    if not image_exists(engine, addons.tag):
        concurrently(ensure_kubernetes, packages.ensure_kubernetes, compile_addons)

    return ensure_layer(engine, addons, reporter)


def _ensure_kine(engine: DockerClient, base: str, reporter: Reporter) -> str:
    def write_files(root: Path) -> None:
        programs = _compile(engine, standin_build.KINE_MODULE, reporter)
        standin_build.write_programs(programs, root)

    digest = standin_build.module_digest(standin_build.KINE_MODULE)
    return ensure_layer(engine, ImageLayer("kine", base, digest, write_files), reporter)


def _compile(engine: DockerClient, module: standin_build.GoModule, reporter: Reporter) -> dict[str, Path]:
    return standin_build.compile_module(module, reporter.note, partial(ensure_base, engine, reporter))


def _custom_k3s_layer(base: str, k3s: CustomK3s) -> ImageLayer:
    def write_files(root: Path) -> None:
        released.write_node_files(k3s, standin_build.UNITS, root)

    return ImageLayer("custom-k3s-node", base, released.files_digest(k3s, standin_build.UNITS), write_files)


def _check_custom_k3s(engine: DockerClient, tag: str, k3s: CustomK3s) -> None:
    """Run ``k3s --version`` in the node image, without network access. Remove the image if that is not k3s."""
    try:
        stdout = engine.containers.run(
            tag, [f"/{released.BINARY}", "--version"], network_mode="none", remove=True, labels={f"{LABEL}.check": tag}
        )
        output = stdout.decode(errors="replace")
    except (APIError, ContainerError) as error:
        output = str(error)

    if released.parse_version_line(output) is None:
        engine.images.remove(tag, force=True)
        raise PreflightFailed(
            f"{k3s.binary} is not k3s, or is for another architecture; --version printed:\n{process.tail(output)}",
            "download k3s or k3s-arm64 from github.com/k3s-io/k3s/releases",
        )

    if released.is_stand_in(output):
        check_stand_in_allowed("k3s", f"{k3s.binary} is the stand-in")


def k3s_capabilities(k3s: CustomK3s | str | None) -> tuple[str, ...]:
    """Return the additional capabilities that the real k3s needs to set OOM scores.

    The stand-in disables this in containerd. k3s releases before March 2026 have no such setting.

    Args:
        k3s: a user-supplied binary, the name of a pulled image, or None for the stand-in.
    """
    if k3s is not None and may_grant_sys_resource(_INIT_STATUS.read_text()):
        return ("SYS_RESOURCE",)
    return ()


def may_grant_sys_resource(status: str) -> bool:
    """Return whether SYS_RESOURCE is in the bounding set shown by ``/proc/1/status``: ``CapBnd: 000001ffffffffff``."""
    bounding_line = next(line for line in status.splitlines() if line.startswith("CapBnd:"))
    mask = int(bounding_line.removeprefix("CapBnd:"), 16)
    return bool(mask & (1 << _SYS_RESOURCE_BIT))


def concurrently(*steps: Callable[[], T]) -> list[T]:
    """Run all steps at once and return their results in order. Raise the first error as soon as it occurs.

    The threads are daemons, unlike those of a ``ThreadPoolExecutor``: an error or Ctrl-C must not wait for minutes
    until the other images are built. Every step must therefore be safe to abandon.
    """
    futures: list[Future[T]] = [Future() for _ in steps]
    for step, future in zip(steps, futures, strict=True):
        threading.Thread(target=_run_step, args=(step, future), daemon=True).start()

    for future in as_completed(futures):
        future.result()  # raises the error of a failed step

    return [future.result() for future in futures]


def _run_step(step: Callable[[], T], future: Future[T]) -> None:
    try:
        future.set_result(step())
    except BaseException as error:  # noqa: BLE001 - raised again in the calling thread
        future.set_exception(error)
