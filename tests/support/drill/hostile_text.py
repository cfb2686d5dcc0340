"""Text with which a cluster could attack the reader of a report."""

from __future__ import annotations

EVIL = "<script>alert(1)</script>&\x1b[2J\r\n"
