"""The requests of each page, with the code that answers them in the worker."""
