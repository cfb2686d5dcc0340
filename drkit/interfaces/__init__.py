"""What a kind of source implements, and all that the engines know about it."""
