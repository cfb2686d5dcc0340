"""Helpers of ``drkit init``: discover the cluster and write a commented ``drkit.yaml``."""
