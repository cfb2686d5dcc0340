"""Fixtures for tests of attacks."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from tests.support.site import Site


@pytest.fixture
def site(site: Site) -> Site:
    """Return a site whose commands start quickly, because an attack takes many of them."""
    return replace(site, forked=True)
