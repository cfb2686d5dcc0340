"""Building the k3s stand-in: compile and cache its Go programs, and write the files of a node image."""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING, cast

from drkit import process
from drkit.errors import PreflightFailed
from drkit.lab import packages
from drkit.lab.k3s import images, recipe
from drkit.state import cache_dir, exclusive
from drkit.workspace import workspace

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

_GO_PLACES = ("go", "/usr/local/go/bin/go", "/usr/lib/go/bin/go")
_BUILD_SECONDS = 3600.0
_WAIT_SECONDS = 3600.0
_STEP_SECONDS = 30.0
_STANDIN = Path(__file__).with_name("standin")
UNITS = Path(__file__).with_name("units")
"""The systemd units for both the stand-in and the real k3s."""

_LABEL = "dev.drkit.lab.build=k3s"
_TRUSTED = Path("/etc/ssl/certs/ca-certificates.crt")
_GO_IMAGE = "drkit-lab/go:trixie"
_GO_DOCKERFILE = """\
FROM {base}
RUN apt-get update && apt-get install --yes --no-install-recommends golang-go ca-certificates && apt-get clean
"""
_LIBRARY = Path("usr/local/lib/k3s-standin")
_NODE_ETCD = Path("/opt/etcd/usr/bin")
"""Where the node's Dockerfile unpacks etcd."""
_GO_SETTINGS = {"CGO_ENABLED": "0", "GOTOOLCHAIN": "auto", "GOFLAGS": "", "GOGC": "400"}
"""Build static programs, fetch a newer Go if a module needs one, and trade memory for compile time."""
_ENTRY = """\
#!/usr/bin/python3
# drkit's stand-in for k3s.
import os
import pathlib
import sys

os.environ["K3S_STANDIN_RELEASE"] = "@RELEASE@"
sys.dont_write_bytecode = True
sys.path.insert(0, "/usr/local/lib/k3s-standin")

if pathlib.Path(sys.argv[0]).name == "kubectl":
    sys.argv.insert(1, "kubectl")
if sys.argv[1:2] == ["kubectl"]:
    # kubectl is polled several times a second, so skip the other imports.
    from k3s_standin.kubectl import become

    become(sys.argv[2:])

from k3s_standin.main import main

sys.exit(main())
"""


def find_go() -> str | None:
    """Return the path of a recent enough Go toolchain, or None."""
    for candidate in _GO_PLACES:
        path = shutil.which(candidate)
        if path is None:
            continue
        with suppress(process.DeadlineExceeded, OSError):
            version = process.run([path, "version"], deadline=20.0, env=_environment()).stdout.decode()
            if recipe.new_enough(version):
                return path
    return None


def build(module: recipe.Module, tell: Callable[[str], None], base_image: Callable[[], str] | None = None) -> dict[str, Path]:
    """Return the programs of a Go module by name, compiling them if they are not cached.

    Args:
        report: receives progress messages.
        base_image: returns a Debian trixie image to build in. It is called only if this machine has no recent Go.

    Raises:
        PreflightFailed: no Go toolchain is available, or the build failed.
    """
    programs = {name: _cache() / f"{name}-{recipe.digest(module)}" for name in module.programs}
    with exclusive(f"lab-go-{module.name}", f"building {module.name}", _WAIT_SECONDS, _busy, tell, cache_dir()):
        if all(path.exists() for path in programs.values()):
            return programs
        started = time.monotonic()
        tell(f"compiling {', '.join(programs)}; this takes a few minutes and is cached")
        with workspace(_cache()) as directory:
            source = directory / "source"
            shutil.copytree(module.source, source)
            (source / "go.mod").write_text(recipe.go_mod(module), encoding="utf-8")
            (source / "out").mkdir()
            _run(module, _command(module, source, tell, base_image), source, tell)
            for name, path in programs.items():
                (source / "out" / name).replace(path)
        tell(f"built {module.name} in {time.monotonic() - started:.0f} s")
    return programs


def _cache() -> Path:
    directory = cache_dir() / "k3s"
    directory.mkdir(mode=0o700, exist_ok=True)
    return directory


def _busy(holder: str) -> PreflightFailed:
    return PreflightFailed(f"{holder} is still compiling the lab's programs", "wait for that process, or stop it")


def _command(module: recipe.Module, source: Path, tell: Callable[[str], None], base_image: Callable[[], str] | None) -> list[str]:
    go = find_go()
    if go is not None:
        return recipe.build_command(module, go)
    if base_image is None:
        raise PreflightFailed(
            f"Go {recipe.GO_NEEDED[0]}.{recipe.GO_NEEDED[1]} or newer not found",
            "install Go, or install Docker so that the lab can build in a container",
        )
    tell("building in a container: no recent Go toolchain found")
    _docker(["build", "--network=host", f"--tag={_GO_IMAGE}", f"--label={_LABEL}", "-"], _GO_DOCKERFILE, base_image())
    # Share the host's CA bundle, which may include a corporate proxy's CA.
    ca_mount = [f"--volume={_TRUSTED}:{_TRUSTED}:ro"] if _TRUSTED.exists() else []
    return [
        *("docker", "run", "--rm", f"--label={_LABEL}", "--network=host"),
        *(f"--volume={source}:/source", "--workdir=/source", *ca_mount),
        *(f"--env={name}" for name in (*_GO_SETTINGS, *_go_variables())),
        *(_GO_IMAGE, *recipe.build_command(module, "go")),
    ]


def _docker(arguments: list[str], dockerfile: str = "", base: str = "") -> None:
    result = process.run(
        ["docker", *arguments],
        deadline=_WAIT_SECONDS,
        env={**process.clean_environment(), "DOCKER_BUILDKIT": "0"},
        stdin=dockerfile.format(base=base).encode(),
    )
    if result.status != 0:
        raise PreflightFailed(
            f"docker {arguments[0]} failed: {process.tail(result.stderr)}", "check that Docker is running and a Debian mirror is reachable"
        )


def _run(module: recipe.Module, argv: list[str], source: Path, tell: Callable[[str], None]) -> None:
    child = process.spawn(argv, env=_environment(), cwd=str(source), stdout=subprocess.DEVNULL)
    stderr = process.TailReader(cast("IO[bytes]", child.stderr))
    try:
        for elapsed in _steps(child.poll):
            tell(f"still building {module.name}: {elapsed:.0f} s")
    finally:
        process.stop(child)
    if child.returncode != 0:
        raise PreflightFailed(
            f"building {module.name} failed: {process.tail(stderr.text())}",
            "the build needs access to the Go module proxy, 4 GB of disk space and 3 GB of memory",
        )


def _steps(poll: Callable[[], int | None]) -> Iterator[float]:
    """Yield the elapsed seconds periodically until the child exits or the build times out."""
    started = time.monotonic()
    reported_at = started
    while poll() is None:
        time.sleep(0.2)
        now = time.monotonic()
        if now - started > _BUILD_SECONDS:
            return
        if now - reported_at > _STEP_SECONDS:
            reported_at = now
            yield now - started


def _go_variables() -> dict[str, str]:
    prefixes = ("GOPROXY", "GONO", "GOSUMDB", "GOPRIVATE", "HTTP", "http", "NO_PROXY", "no_proxy")
    return {name: value for name, value in os.environ.items() if name.startswith(prefixes)}


def _environment() -> dict[str, str]:
    go_paths = {name: value for name, value in os.environ.items() if name in {"GOPATH", "GOCACHE", "GOMODCACHE"}}
    return {**process.clean_environment(), **go_paths, **_go_variables(), **_GO_SETTINGS}


def packaged_images(addons: Mapping[str, Path]) -> tuple[images.Image, ...]:
    """Return the images that every lab cluster needs."""
    pause = addons["pause"]
    return (
        images.Image(
            "localhost/drkit-lab/pause:1",
            (("/pause", pause), ("/setup", pause), ("/teardown", pause)),
            ("/pause",),
        ),
        images.Image(
            f"localhost/drkit-lab/coredns:{recipe.COREDNS}",
            (("/coredns", addons["coredns"]),),
            ("/coredns",),
        ),
        images.Image(
            f"localhost/drkit-lab/local-path-provisioner:{recipe.LOCAL_PATH}",
            (("/local-path-provisioner", addons["local-path-provisioner"]),),
            ("/local-path-provisioner",),
        ),
    )


def program(release: str = "") -> str:
    """Return the ``k3s`` launcher script for the first release, or for a later one such as ``"2"``.

    All releases share the files of ``write_node_files``.
    """
    return _ENTRY.replace("@RELEASE@", release)


def write_programs(programs: Mapping[str, Path], root: Path) -> None:
    """Copy programs below ``root`` to where the stand-in looks for them."""
    directory = root / _LIBRARY / "bin"
    directory.mkdir(parents=True, exist_ok=True)
    for name, path in programs.items():
        shutil.copy2(path, directory / name)


def write_kubernetes(root: Path) -> None:
    """Write Kubernetes, and links to the node's etcd, below ``root``."""
    write_programs(packages.kubernetes(), root)
    for name in packages.ETCD_PROGRAMS:
        (root / _LIBRARY / "bin" / name).symlink_to(_NODE_ETCD / name)


def write_addons(addons: Mapping[str, Path], root: Path) -> None:
    """Write the network policy controller and the add-ons' images below ``root``."""
    write_programs({"kube-router": addons["kube-router"]}, root)
    (root / _LIBRARY / "images").mkdir()
    for image in packaged_images(addons):
        name = image.name.rpartition("/")[2].replace(":", "-")
        images.write(image, root / _LIBRARY / f"images/{name}.tar", platform.machine())


def write_node_files(root: Path) -> None:
    """Write the stand-in's own code, the ``k3s`` command and its units below ``root``."""
    library = root / _LIBRARY
    for directory in (root / "usr/local/bin", root / "etc/systemd/system"):
        directory.mkdir(parents=True, exist_ok=True)
    shutil.copytree(_STANDIN, library / "k3s_standin", dirs_exist_ok=True, ignore=shutil.ignore_patterns("__pycache__"))
    entry = root / "usr/local/bin/k3s"
    entry.write_text(program(), encoding="utf-8")
    entry.chmod(0o755)
    kubectl = root / "usr/local/bin/kubectl"
    kubectl.unlink(missing_ok=True)
    kubectl.symlink_to("k3s")
    for unit in UNITS.iterdir():
        shutil.copyfile(unit, root / "etc/systemd/system" / unit.name)


def files_digest() -> str:
    """Return a digest of the files that ``write_node_files`` writes."""
    sources = sorted(path for directory in (_STANDIN, UNITS) for path in directory.rglob("*") if path.suffix != ".pyc")
    parts = [f"{path.name}:{path.read_text(encoding='utf-8')}" for path in sources if path.is_file()]
    return recipe.text_digest([*parts, _ENTRY])
