"""The lab behaves like the real parts that it stands in for."""
