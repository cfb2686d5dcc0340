"""The schedule of nightly jobs."""

from __future__ import annotations

NIGHTLY = ', schedule: "0 3 * * *"'
