"""Write a configuration (``drkit init``), test it (``check``), and point it at a restored cluster (``adopt``)."""
