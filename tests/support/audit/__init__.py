"""The reference cluster, and changes that break and fix each audit rule."""
