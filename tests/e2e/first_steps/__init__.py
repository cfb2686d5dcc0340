"""A new user installs drkit, sets it up and follows the guides."""
