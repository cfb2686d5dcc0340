"""Continuous archiving of the write-ahead log, and recovery from it."""
