"""A cluster is lost, and is rebuilt on new machines."""
