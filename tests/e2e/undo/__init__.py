"""A mistake in a running cluster is undone."""
