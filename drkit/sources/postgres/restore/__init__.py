"""Restoring PostgreSQL databases, and recreating the CloudNativePG clusters that host them."""
