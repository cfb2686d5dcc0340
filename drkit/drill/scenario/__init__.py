"""Scenario files: the YAML format that describes a drill."""
