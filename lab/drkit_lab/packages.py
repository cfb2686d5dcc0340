"""Prebuilt programs from conda-forge, Debian and PyPI, unpacked into drkit's cache. None of them needs root.

The cache has two kinds of entries, and an interrupted download leaves neither kind broken:

- Self-contained programs are unpacked in a scratch directory, and then moved into the cache (``_download_once``).
- A *prefix* is a tree of installed files that may not be movable. It is unpacked in its final place, and counts only
  after a marker file has appeared beside it (``_install_once``).

Whatever is not cached and cannot be downloaded raises ``PreflightFailed``.
"""

from __future__ import annotations

import functools
import hashlib
import os
import shutil
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from drkit.cluster.node_runtime.debian_mirror import apt_mirror
from drkit.common import process
from drkit.common.errors import PreflightFailed
from drkit.common.state import cache_dir, exclusive_lock, workspace
from drkit.sources.downloads.unpack import install_conda_packages
from drkit_lab.image_recipes import DEBIAN_SUITE

KUBERNETES_PROGRAMS = (
    "kube-apiserver",
    "kube-controller-manager",
    "kube-proxy",
    "kube-scheduler",
    "kubectl",
    "kubelet",
)
ETCD_PROGRAMS = ("etcd", "etcdctl", "etcdutl")

_DOWNLOAD_SECONDS = 1800.0
_DEBIAN_KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
_SYSTEM_CACHE = Path("/var/cache/drkit-lab")
_COMPLETE_MARKER = "complete"

KUBERNETES_VERSION = "1.34.3"
HELM_VERSION = "4.2.0"
ETCD_VERSION = "3.5.16"
POSTGRESQL_MAJOR = 17
"""The version of the reference cluster, of the lab's images, and of the tests."""


def ensure_kubernetes() -> dict[str, Path]:
    """Return the Kubernetes programs for this machine's architecture by name. They need only glibc.

    Raises:
        PreflightFailed: they are not cached and cannot be downloaded.
    """
    specs = [f"kubernetes-{part} =={KUBERNETES_VERSION}" for part in ("server", "node", "client")]
    return ensure_conda_programs(f"kubernetes-{KUBERNETES_VERSION}", specs, KUBERNETES_PROGRAMS)


def ensure_helm(version: str = HELM_VERSION) -> Path:
    """Return the path of Helm, which needs no other file."""
    programs = ensure_conda_programs(f"helm-{version}", specs=[f"kubernetes-helm =={version}"], programs=["helm"])
    return programs["helm"]


def ensure_conda_programs(name: str, specs: Sequence[str], programs: Sequence[str]) -> dict[str, Path]:
    """Return the paths of self-contained programs from conda-forge, by their names.

    Args:
        name: the entry in the cache. Include the version, because other ``specs`` alone cause no new download.
        specs: the packages in conda's syntax, such as ``kubernetes-helm ==4.2.0``.
    """
    return _download_once(name, programs, lambda scratch: _download_conda(name, specs, scratch, scratch / "prefix"))


def ensure_conda_environment(name: str, specs: Sequence[str]) -> Path:
    """Return the prefix of conda-forge packages that need their libraries and cannot be moved."""
    return _install_once(name, partial(_download_conda, name, specs))


def ensure_python_environment(name: str, python_version: str, requirements: Path) -> Path:
    """Return the prefix of conda-forge's Python with exactly the packages from PyPI that a lock file lists."""

    def install(scratch: Path, prefix: Path) -> None:
        programs = _download_conda(name, [f"python {python_version}.*", "pip"], scratch, prefix)
        pip = [str(programs / "python"), "-m", "pip", "install", "--no-deps", "--no-compile"]

        # The variables may name an index, a proxy or a certificate authority.
        result = process.run([*pip, "-r", str(requirements)], deadline=_DOWNLOAD_SECONDS, env=dict(os.environ))
        if result.status != 0:
            raise PreflightFailed(
                f"cannot install {name}: {process.tail(result.stderr)}", "check that PyPI is reachable"
            )

    digest = hashlib.sha256(requirements.read_bytes()).hexdigest()[:12]
    return _install_once(f"{name}-{python_version}-{digest}", install)


def ensure_debian_files(name: str, packages: Sequence[str], suite: str) -> Path:
    """Return a directory with the files of Debian packages, without their dependencies.

    Args:
        name: the entry in the cache.
        packages: in apt's syntax, such as ``busybox-static`` or ``etcd-server=3.5.16-*``.
        suite: Debian's release, such as ``trixie``.
    """
    return _install_once(name, partial(_unpack_debian, packages, suite))


def install_postgresql(major: int = POSTGRESQL_MAJOR) -> Path:
    """Return the ``bin`` directory of PostgreSQL with pgvector and PostGIS. The first call downloads about 100 MB.

    Raises:
        PreflightFailed: this version is not cached and cannot be downloaded.
    """
    download = partial(_download_conda, "PostgreSQL", [f"postgresql {major}.*", "pgvector", "postgis"])
    return _install_once(f"postgresql-{major}-with-extensions", download, cache_for_servers()) / "bin"


def cache_for_servers() -> Path:
    """Return a cache for programs that root runs as another user, who cannot enter root's home."""
    if os.geteuid() != 0:
        return cache_dir()

    (_SYSTEM_CACHE / "packages").mkdir(parents=True, exist_ok=True)
    return _SYSTEM_CACHE


def ensure_etcd() -> dict[str, Path]:
    """Return etcd and its tools by name: Debian's, or on other distributions those that are on PATH.

    Raises:
        PreflightFailed: etcd is not installed and cannot be downloaded.
    """
    if debian_mirror() is not None:
        return _download_once(f"etcd-{ETCD_VERSION}", ETCD_PROGRAMS, _download_etcd)

    installed = {name: Path(path) for name in ETCD_PROGRAMS if (path := shutil.which(name))}
    if "etcd" not in installed:
        raise PreflightFailed(
            "etcd not found, and apt has no Debian mirror to download it from", "install etcd 3.5 or newer on PATH"
        )

    return installed


@functools.cache
def debian_mirror() -> str | None:
    """Return the Debian mirror that this machine's apt uses, or None on other distributions."""
    return apt_mirror()


def find_borg() -> str:
    """Return the path of the ``borg`` installed with drkit, or else of the one on the PATH.

    Raises:
        PreflightFailed: Borg is not installed.
    """
    bundled = Path(sys.executable).parent / "borg"
    if bundled.exists():
        return str(bundled)

    path = shutil.which("borg")
    if path is None:
        raise PreflightFailed(
            "borg is not installed", "install borgbackup 1.4 (it comes with drkit's own dependencies)"
        )
    return path


def _install_once(name: str, unpack: Callable[[Path, Path], object], cache: Path | None = None) -> Path:
    """Return a cached prefix. If it is missing or incomplete, ``unpack(scratch, prefix)`` creates it."""
    prefix = (cache or cache_dir()) / "packages" / name / "prefix"

    def install(scratch: Path) -> Path:
        shutil.rmtree(prefix, ignore_errors=True)  # left over from an interrupted run
        prefix.parent.mkdir(exist_ok=True)
        unpack(scratch, prefix)

        (scratch / _COMPLETE_MARKER).touch()
        return scratch

    # The marker takes the place of a program: it is the only file that is looked for, and moved into the cache.
    _download_once(name, [_COMPLETE_MARKER], install, cache)
    return prefix


def _download_once(
    name: str, programs: Sequence[str], download: Callable[[Path], Path], cache: Path | None = None
) -> dict[str, Path]:
    """Return the paths of cached programs, by their names.

    If one is missing, ``download(scratch)`` fetches all of them, and returns the directory that they are in.
    """
    cache = cache or cache_dir()
    directory = cache / "packages" / name
    paths = {program: directory / program for program in programs}

    def busy(holder: str) -> PreflightFailed:
        return PreflightFailed(f"{name} is still being downloaded by {holder}", "wait for that process, or stop it")

    with exclusive_lock(
        f"lab-{name}",
        activity=f"downloading {name}",
        wait=_DOWNLOAD_SECONDS,
        make_error=busy,
        shared=cache,
    ):
        if all(path.exists() for path in paths.values()):
            return paths

        with workspace(directory.parent) as scratch:
            unpacked = download(scratch)

            directory.mkdir(exist_ok=True)
            for program, path in paths.items():
                (unpacked / program).chmod(0o755)
                (unpacked / program).replace(path)

    return paths


def _download_conda(name: str, specs: Sequence[str], scratch: Path, prefix: Path) -> Path:
    """Install packages and their dependencies into ``prefix``, and return its ``bin`` directory."""
    try:
        install_conda_packages(specs, prefix, scratch)
    except PreflightFailed as error:
        raise PreflightFailed(
            f"cannot download {name} from conda-forge: {error}",
            "check that conda-forge is reachable, or use a k3s release: drkit lab up --k3s PATH",
        ) from error

    return prefix / "bin"


def _download_etcd(scratch: Path) -> Path:
    packages = [f"etcd-{part}={ETCD_VERSION}-*" for part in ("server", "client")]
    _unpack_debian(packages, DEBIAN_SUITE, scratch, scratch / "root")
    return scratch / "root/usr/bin"


def _unpack_debian(packages: Sequence[str], suite: str, scratch: Path, root: Path) -> None:
    """Run apt with its own state, so that it verifies the suite's packages and leaves the system alone."""
    sources = scratch / "sources.list"
    sources.write_text(f"deb [signed-by={_DEBIAN_KEYRING}] {debian_mirror()} {suite} main\n", encoding="utf-8")
    (scratch / "lists/partial").mkdir(parents=True)

    options = {
        "Dir::Etc::SourceList": sources,
        "Dir::Etc::SourceParts": os.devnull,
        "Dir::State::Lists": scratch / "lists",
        "Dir::State::status": os.devnull,  # a newer version on this system would hide that of the suite
        "Dir::Cache": scratch,
        "Acquire::Languages": "none",
    }
    apt = ["env", f"--chdir={scratch}", "apt-get"]
    apt += [f"--option={name}={value}" for name, value in options.items()]

    description = f"{', '.join(packages)} from Debian {suite}"
    _run_for_download([*apt, "update", "--error-on=any"], description)
    _run_for_download([*apt, "download", *packages], description)

    for package in scratch.glob("*.deb"):
        _run_for_download(["dpkg-deb", "--extract", str(package), str(root)], description)


def _run_for_download(argv: list[str], description: str) -> None:
    proxies = {name: value for name, value in os.environ.items() if name.endswith("_proxy")}
    result = process.run(argv, deadline=_DOWNLOAD_SECONDS, env={**process.clean_environment(), **proxies})

    if result.status != 0:
        raise PreflightFailed(
            f"cannot download {description}: {process.tail(result.stderr)}",
            "check that apt-get update works and that debian-archive-keyring is up to date",
        )
