"""Running schedulers."""
