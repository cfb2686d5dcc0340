"""Locked copies of the vaults' archives in S3 buckets.

``index`` defines the format, and ``bucket`` talks to S3. ``upload`` writes a copy, and ``stored`` reads it.
``copied_vault`` lets a restore use the copies as if they were a vault.
"""
