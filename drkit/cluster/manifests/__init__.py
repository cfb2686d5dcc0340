"""Export a cluster's objects, and read, compare and order such exports."""
