"""Helpers of ``drkit runbook``."""
