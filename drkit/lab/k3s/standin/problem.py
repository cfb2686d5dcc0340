"""What stops k3s: said in its log's form, and as its last words."""

from __future__ import annotations


class Fatal(Exception):
    """An error that stops k3s. The message uses k3s's wording if k3s has the same error."""
