"""The files of persistent volumes."""
