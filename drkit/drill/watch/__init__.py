"""Recording of the changes in a cluster while a drill runs."""
