"""Rehearse an upgrade on a restored copy of the cluster."""
