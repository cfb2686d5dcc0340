"""Building the k3s stand-in: compile and cache its Go programs, and write the files of a node image."""

from __future__ import annotations

import hashlib
import os
import platform
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, cast

from drkit.common import process
from drkit.common.errors import PreflightFailed
from drkit.common.state import cache_dir, exclusive_lock, workspace
from drkit_lab import image_recipes, packages

COREDNS_VERSION = "1.13.2"
LOCAL_PATH_VERSION = "0.0.37"
KINE_VERSION = "0.17.5"
KUBE_ROUTER_VERSION = "2.1.0"

IMAGE_PREFIX = "docker.io/drkit-lab"
"""The packaged images are never pulled. Like those of k3s, they name a public registry, so no backup saves them."""

MIN_GO_VERSION = (1, 24)

MODULES = Path(__file__).with_name("modules")
"""Has one directory per module, with its go.sum and any Go sources."""

_GO_CANDIDATES = ("go", "/usr/local/go/bin/go", "/usr/lib/go/bin/go")
_BUILD_SECONDS = 3600.0
_WAIT_SECONDS = 3600.0
_PROGRESS_SECONDS = 60.0

_STANDIN = Path(__file__).with_name("standin")
UNITS = Path(__file__).with_name("units")
"""The systemd units for both the stand-in and the real k3s."""

_LABEL = "dev.drkit.lab.build=k3s"
_CA_BUNDLE = Path("/etc/ssl/certs/ca-certificates.crt")
_GO_IMAGE = "drkit-lab/go:trixie"
_GO_DOCKERFILE = """\
FROM {base}
RUN apt-get update && apt-get install --yes --no-install-recommends golang-go ca-certificates && apt-get clean
"""

_LIBRARY = Path("usr/local/lib/k3s-standin")
PRELOAD_ARGV = ("env", f"PYTHONPATH=/{_LIBRARY}", image_recipes.NODE_PYTHON, "-m", "k3s_standin.preload")
"""The command that unpacks the image archives in a node's container; see ``standin/preload.py``."""
_NODE_ETCD = Path("/opt/etcd/usr/bin")
"""Where the node's Dockerfile unpacks etcd."""

_GO_SETTINGS = {"CGO_ENABLED": "0", "GOTOOLCHAIN": "auto", "GOFLAGS": "", "GOGC": "off", "GOMEMLIMIT": "768MiB"}
"""Build static programs, fetch a newer Go if a module needs one, and trade memory for compile time."""

_LAUNCHER = """\
#!/opt/lab/bin/python3
# drkit's stand-in for k3s.
import os
import pathlib
import sys

os.environ["K3S_STANDIN_RELEASE"] = "@RELEASE@"
sys.path.insert(0, "/usr/local/lib/k3s-standin")

if pathlib.Path(sys.argv[0]).name == "kubectl":
    sys.argv.insert(1, "kubectl")
if sys.argv[1:2] == ["kubectl"]:
    # kubectl is polled several times a second, so skip the other imports.
    from k3s_standin.kubectl import exec_kubectl

    exec_kubectl(sys.argv[2:])
if sys.argv[1:] == ["--version"]:
    from k3s_standin import version_text

    print(version_text())
    sys.exit()

from k3s_standin.k3s_command import main

sys.exit(main())
"""


@dataclass(frozen=True)
class GoModule:
    """One Go module that becomes one or more static programs.

    Attributes:
        requires: module path to version, without the ``v``.
        packages: the main packages to build: ``.``, a subdirectory, or a package of a required module.
        variables: the values that the linker sets, by full variable name.
        go: the minimum Go version. An older toolchain downloads this version first.
        wrapper: a command that runs in the module's directory, and gets the build command as further arguments.
    """

    name: str
    requires: tuple[tuple[str, str], ...]
    packages: tuple[str, ...] = (".",)
    variables: tuple[tuple[str, str], ...] = ()
    go: str = "1.24.0"
    parent_directory: Path = MODULES
    wrapper: tuple[str, ...] = ()

    @property
    def source(self) -> Path:
        """The directory with the module's go.sum and sources."""
        return self.parent_directory / self.name

    @property
    def programs(self) -> list[str]:
        """The names that Go gives to the programs."""
        # Go leaves out a major version at the end of the path (go help build).
        paths = [re.sub(r"/v\d+$", "", package) for package in self.packages]
        return [self.name if path == "." else path.rpartition("/")[2] for path in paths]


ADDONS_MODULE = GoModule(
    "addons",
    requires=(
        ("github.com/coredns/coredns", COREDNS_VERSION),
        ("github.com/rancher/local-path-provisioner", LOCAL_PATH_VERSION),
        ("github.com/cloudnativelabs/kube-router/v2", KUBE_ROUTER_VERSION),
        ("github.com/coreos/go-iptables", "0.8.0"),  # some module proxies do not serve the one that kube-router names
    ),
    packages=("./coredns", "./kube-router", "./pause", "github.com/rancher/local-path-provisioner"),
    variables=(("main.VERSION", f"v{LOCAL_PATH_VERSION}"),),
    go="1.26.5",
    wrapper=("bash", "with-small-client-go"),
)
"""One module for all add-ons: client-go takes most of the compile time, and this way it is compiled once."""

KINE_MODULE = GoModule(
    "kine", requires=(("github.com/k3s-io/kine", KINE_VERSION),), packages=("github.com/k3s-io/kine",), go="1.26.5"
)
"""Needed only for the datastores SQLite and PostgreSQL."""


def compile_module(
    module: GoModule, report: Callable[[str], None], base_image: Callable[[], str] | None = None
) -> dict[str, Path]:
    """Return the programs of a Go module by name, compiling them if they are not cached.

    Args:
        report: receives progress messages.
        base_image: returns a Debian trixie image to build in. It is called only if this machine has no recent Go.

    Raises:
        PreflightFailed: no Go toolchain is available, the build failed, or another process's build takes too long.
    """
    programs = {name: _program_cache() / f"{name}-{module_digest(module)}" for name in module.programs}

    with exclusive_lock(
        f"lab-go-{module.name}", f"building {module.name}", _WAIT_SECONDS, _lock_timeout_error, report, cache_dir()
    ):
        if all(path.exists() for path in programs.values()):
            return programs

        report(f"compiling {', '.join(programs)}; this can take minutes, and the result is cached")
        with workspace(_program_cache()) as directory:
            source = directory / "source"
            shutil.copytree(module.source, source)
            (source / "go.mod").write_text(render_go_mod(module), encoding="utf-8")
            (source / "out").mkdir()

            argv = _prepare_build(module, source, report, base_image)
            _run_build(module, argv, source, report)

            for name, cached_path in programs.items():
                (source / "out" / name).replace(cached_path)

        report(f"compiled {', '.join(programs)}")

    return programs


def render_go_mod(module: GoModule) -> str:
    """Return a go.mod with the direct requirements. Go resolves the rest, and go.sum pins them."""
    lines = [f"module drkit.lab/{module.name}", "", f"go {module.go}", ""]
    lines += [f"require {path} v{version}" for path, version in module.requires]
    return "\n".join(lines) + "\n"


def build_command(module: GoModule, go: str) -> list[str]:
    """Return the command that builds the programs into ``out/`` when it is run in the module's directory."""
    variables = [f"-X {name}={value}" for name, value in module.variables]
    linker_flags = " ".join(["-s", "-w", *variables])

    return [
        *module.wrapper,
        go,
        "build",
        "-trimpath",
        "-buildvcs=false",
        *("-ldflags", linker_flags),
        "-mod=mod",  # go.mod names only the direct requirements
        "-gcflags=all=-l -dwarf=false",  # compile time matters more here than inlining and debug information
        *("-o", "out/"),
        *module.packages,
    ]


def module_digest(module: GoModule) -> str:
    """Return a digest of all inputs of a module's build."""
    content = hashlib.sha256()
    content.update(render_go_mod(module).encode())
    content.update("\0".join(build_command(module, "go")).encode())

    for path in sorted(filter(Path.is_file, module.source.rglob("*"))):
        content.update(bytes(path.relative_to(module.source)) + b"\0" + path.read_bytes() + b"\0")

    return content.hexdigest()[:16]


def is_supported_go(version_line: str) -> bool:
    """Return whether a line such as ``go version go1.24.0 linux/amd64`` shows at least ``MIN_GO_VERSION``."""
    for word in version_line.split():
        if word.startswith("go1."):
            major, minor, *_ = word.removeprefix("go").split(".")
            minor_digits = "".join(character for character in minor if character.isdigit())
            return (int(major), int(minor_digits or 0)) >= MIN_GO_VERSION

    return False


def find_go() -> str | None:
    """Return the path of a recent enough Go toolchain, or None."""
    for candidate in _GO_CANDIDATES:
        path = shutil.which(candidate)
        if path is None:
            continue

        with suppress(process.DeadlineExceeded, OSError):
            version = process.run([path, "version"], deadline=20.0, env=_go_environment()).stdout.decode()
            if is_supported_go(version):
                return path

    return None


def _program_cache() -> Path:
    directory = cache_dir() / "k3s"
    directory.mkdir(mode=0o700, exist_ok=True)
    return directory


def _lock_timeout_error(holder: str) -> PreflightFailed:
    return PreflightFailed(f"{holder} is still compiling the lab's programs", "wait for that process, or stop it")


def _prepare_build(
    module: GoModule, source: Path, report: Callable[[str], None], base_image: Callable[[], str] | None
) -> list[str]:
    """Return the command that compiles ``source``. If this machine has no recent Go, first build an image with it."""
    go = find_go()
    if go is not None:
        return build_command(module, go)

    if base_image is None:
        major, minor = MIN_GO_VERSION
        raise PreflightFailed(
            f"Go {major}.{minor} or newer not found",
            "install Go, or install Docker so that the lab can build in a container",
        )

    report("the compiler runs in a container, so Go need not be installed")
    _build_go_image(base_image())

    options = ["--rm", f"--label={_LABEL}", "--network=host", f"--volume={source}:/source", "--workdir=/source"]
    if _CA_BUNDLE.exists():
        # This machine's CA bundle may include a corporate proxy's CA.
        options.append(f"--volume={_CA_BUNDLE}:{_CA_BUNDLE}:ro")
    options += [f"--env={name}" for name in (*_GO_SETTINGS, *_proxy_variables())]

    return ["docker", "run", *options, _GO_IMAGE, *build_command(module, "go")]


def _build_go_image(base: str) -> None:
    result = process.run(
        ["docker", "build", "--network=host", f"--tag={_GO_IMAGE}", f"--label={_LABEL}", "-"],
        deadline=_WAIT_SECONDS,
        env={**process.clean_environment(), "DOCKER_BUILDKIT": "0"},
        stdin=_GO_DOCKERFILE.format(base=base).encode(),
    )

    if result.status != 0:
        raise PreflightFailed(
            f"docker build failed: {process.tail(result.stderr)}",
            "check that Docker is running and a Debian mirror is reachable",
        )


def _run_build(module: GoModule, argv: list[str], source: Path, report: Callable[[str], None]) -> None:
    child = process.spawn(argv, env=_go_environment(), cwd=str(source), stdout=subprocess.DEVNULL)
    stderr = process.TailReader(cast("IO[bytes]", child.stderr))

    try:
        for elapsed in _wait_with_progress(child.poll):
            report(f"still compiling {', '.join(module.programs)}: {elapsed:.0f} s")
    finally:
        process.stop(child)

    if child.returncode != 0:
        raise PreflightFailed(
            f"building {module.name} failed: {process.tail(stderr.text())}",
            "the build needs access to the Go module proxy, 4 GB of disk space and 3 GB of memory",
        )


def _wait_with_progress(poll: Callable[[], int | None]) -> Iterator[float]:
    """Yield the elapsed seconds periodically until the child exits or the build times out."""
    started = time.monotonic()
    reported_at = started

    while poll() is None:
        time.sleep(0.2)
        now = time.monotonic()
        if now - started > _BUILD_SECONDS:
            return

        if now - reported_at > _PROGRESS_SECONDS:
            reported_at = now
            yield now - started


def _proxy_variables() -> dict[str, str]:
    prefixes = ("GOPROXY", "GONO", "GOSUMDB", "GOPRIVATE", "HTTP", "http", "NO_PROXY", "no_proxy")
    return {name: value for name, value in os.environ.items() if name.startswith(prefixes)}


def _go_environment() -> dict[str, str]:
    go_paths = {name: value for name, value in os.environ.items() if name in {"GOPATH", "GOCACHE", "GOMODCACHE"}}
    return {**process.clean_environment(), **go_paths, **_proxy_variables(), **_GO_SETTINGS}


def packaged_images(addons: Mapping[str, Path]) -> tuple[image_recipes.StaticImage, ...]:
    """Return the images that every lab cluster needs."""
    pause = addons["pause"]

    return (
        image_recipes.StaticImage(
            f"{IMAGE_PREFIX}/pause:1",
            (("/pause", pause), ("/setup", pause), ("/teardown", pause)),
            ("/pause",),
        ),
        image_recipes.StaticImage(
            f"{IMAGE_PREFIX}/coredns:{COREDNS_VERSION}",
            (("/coredns", addons["coredns"]),),
            ("/coredns",),
        ),
        image_recipes.StaticImage(
            f"{IMAGE_PREFIX}/local-path-provisioner:{LOCAL_PATH_VERSION}",
            (("/local-path-provisioner", addons["local-path-provisioner"]),),
            ("/local-path-provisioner",),
        ),
    )


def render_launcher(release: str = "") -> str:
    """Return the ``k3s`` launcher script for the first release, or for a later one such as ``"2"``.

    All releases share the files of ``write_node_files``.
    """
    return _LAUNCHER.replace("@RELEASE@", release)


def write_programs(programs: Mapping[str, Path], root: Path) -> None:
    """Copy programs below ``root`` to where the stand-in looks for them."""
    directory = root / _LIBRARY / "bin"
    directory.mkdir(parents=True, exist_ok=True)
    for name, path in programs.items():
        shutil.copy2(path, directory / name)


def write_kubernetes(root: Path) -> None:
    """Write Kubernetes, and links to the node's etcd, below ``root``."""
    write_programs(packages.ensure_kubernetes(), root)
    for name in packages.ETCD_PROGRAMS:
        (root / _LIBRARY / "bin" / name).symlink_to(_NODE_ETCD / name)


def write_addons(addons: Mapping[str, Path], root: Path) -> None:
    """Write the network policy controller and the add-ons' images below ``root``.

    Args:
        addons: the result of ``compile_module`` for ``ADDONS_MODULE``.
    """
    write_programs({"kube-router": addons["kube-router"]}, root)

    (root / _LIBRARY / "images").mkdir()
    for image in packaged_images(addons):
        _, _, name_and_tag = image.name.rpartition("/")
        archive = root / _LIBRARY / "images" / f"{name_and_tag.replace(':', '-')}.tar"
        image_recipes.write_image_archive(image, archive, platform.machine())


def write_node_files(root: Path) -> None:
    """Write the stand-in's own code, the ``k3s`` command and its units below ``root``."""
    command_directory = root / "usr/local/bin"
    unit_directory = root / "etc/systemd/system"
    for directory in (command_directory, unit_directory):
        directory.mkdir(parents=True, exist_ok=True)

    package = root / _LIBRARY / "k3s_standin"
    shutil.copytree(_STANDIN, package, dirs_exist_ok=True, ignore=shutil.ignore_patterns("__pycache__"))

    launcher = command_directory / "k3s"
    launcher.write_text(render_launcher(), encoding="utf-8")
    launcher.chmod(0o755)

    kubectl = command_directory / "kubectl"
    kubectl.unlink(missing_ok=True)
    kubectl.symlink_to("k3s")

    for unit in UNITS.iterdir():
        shutil.copyfile(unit, unit_directory / unit.name)


def files_digest() -> str:
    """Return a digest of the files that ``write_node_files`` writes."""
    paths = sorted([*_STANDIN.rglob("*"), *UNITS.rglob("*")])
    sources = [path for path in paths if path.suffix != ".pyc" and path.is_file()]

    parts = [f"{path.name}:{path.read_text(encoding='utf-8')}" for path in sources]
    return hashlib.sha256("\0".join([*parts, _LAUNCHER]).encode()).hexdigest()[:16]
