"""Building blocks for all other packages: configuration, errors, processes, local state, formats and output."""
