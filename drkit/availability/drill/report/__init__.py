"""Drill reports as text, JSON and HTML, and trends across runs."""
