"""Keeping Flux and Argo CD from working against a restore, and deciding whether they may resume."""
