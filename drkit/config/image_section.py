"""The model of the section ``images``."""

from __future__ import annotations

from drkit.config.sections import Model


class ImagesConfig(Model):
    """The container images that backups save. By default, those are all that do not come from a public registry."""

    save: list[str] = []
    """Shell patterns for further images, by their full names: ``ghcr.io/acme/*``, ``docker.io/library/shop:*``."""
    skip: list[str] = []
    """Shell patterns for the images to leave out. They take precedence; ``["*"]`` saves none."""
