"""The names of container images (github.com/distribution/reference), and which images a backup saves."""

from __future__ import annotations

from fnmatch import fnmatchcase

from drkit.config.image_section import ImagesConfig

_DEFAULT_REGISTRY = "docker.io"
_PUBLIC_REGISTRIES = (
    *(_DEFAULT_REGISTRY, "registry-1.docker.io", "ghcr.io", "quay.io", "gcr.io", "*.gcr.io", "*.pkg.dev"),
    *("registry.k8s.io", "public.ecr.aws", "mcr.microsoft.com", "registry.gitlab.com", "codeberg.org", "lscr.io"),
    *("nvcr.io", "cgr.dev", "docker.elastic.co", "registry.suse.com", "registry.rancher.com", "xpkg.upbound.io"),
    *("registry.access.redhat.com", "cr.fluentbit.io", "reg.kyverno.io", "oci.external-secrets.io"),
)


def full_image_name(image: str) -> str:
    """Return the name under which containerd stores an image: with its registry, and with either a tag or a digest."""
    name, _, digest = image.partition("@")
    first, slash, path = name.partition("/")
    if not slash or not (first == "localhost" or "." in first or ":" in first):
        first = _DEFAULT_REGISTRY
        path = name
    if first in {_DEFAULT_REGISTRY, "index.docker.io"}:
        first = _DEFAULT_REGISTRY
        path = path if "/" in path else f"library/{path}"
    repository, _, tag = path.partition(":")
    return f"{first}/{repository}@{digest}" if digest else f"{first}/{repository}:{tag or 'latest'}"


def image_registry(image: str) -> str:
    """Return the host of an image's registry, with its port if it has one."""
    return full_image_name(image).partition("/")[0]


def is_saved_image(config: ImagesConfig, image: str) -> bool:
    """Return whether the configuration selects an image for backups."""
    name = full_image_name(image)
    if any(fnmatchcase(name, pattern) for pattern in config.skip):
        return False
    is_public = any(fnmatchcase(image_registry(name), registry) for registry in _PUBLIC_REGISTRIES)
    return not is_public or any(fnmatchcase(name, pattern) for pattern in config.save)
