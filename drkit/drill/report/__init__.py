"""Drill reports as text, JSON, JUnit XML and HTML, and trends across runs."""
