"""Losses that the user accepts, so that drkit stops reporting them."""
