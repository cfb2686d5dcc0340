"""Building blocks for all other packages: errors, processes, waiting, local state, sandboxes, formats and output."""
