"""Safety checks that limit the blast radius of a drill."""
