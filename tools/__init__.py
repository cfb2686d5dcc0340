"""Scripts that set up the checkout and build the documentation."""
