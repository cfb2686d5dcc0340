"""Rehearse an upgrade on a rehearsal cluster: one that is restored from a backup onto new machines."""
